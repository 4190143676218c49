# Flux's helm-controller, for the Kubernetes tests.
#
# Builds helm-controller into .tools/, with the CRDs that it needs, unless it exists. Takes nine CPU minutes. Needs
# Go 1.27 and the Go module proxy.
. scripts/lib/go.sh
version=1.6.1
sources=1.9.0

# build: compiles in a copy of the module's tree, because its go.mod has `replace` lines.
build() {
    own=$(module_tree "github.com/fluxcd/helm-controller@v$version") || return 1
    other=$(module_tree "github.com/fluxcd/source-controller@v$sources") || return 1
    install -D -m 644 -t "$work/bin/crds" "$own"/config/crd/bases/* "$other"/config/crd/bases/* || return 1
    rm -rf "$work/tree" && cp -r "$own" "$work/tree" && chmod -R u+w "$work/tree" && cd "$work/tree" || return 1
    # The API is a module of its own, so the download lacks its directory.
    go mod edit -dropreplace github.com/fluxcd/helm-controller/api &&
        go build -mod=mod -trimpath -buildvcs=false -gcflags "$gcflags" -ldflags "-s -w" -o "$work/bin/helm-controller" .
}

target="$root/.tools/flux-helm-controller-$version"
if missing "$target/helm-controller"; then
    say "building helm-controller $version (nine CPU minutes)"
    build_into "$target" build
fi
say "helm-controller $version is in .tools/"
