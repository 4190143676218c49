# k3s and CoreDNS, for the Kubernetes tests.
#
# Builds k3s with its containerd shim, CoreDNS and a pause program into .tools/ for tests/kube, unless they exist.
# Takes about 45 CPU minutes and 5 GB of build cache. Needs a C compiler, Go 1.27 and the Go module proxy.
. scripts/lib/go.sh
module=github.com/k3s-io/k3s
wanted=v1.35.1-0.20260211145931-c5b158798933
version=1.35.1
coredns=1.12.3

# build: compiles in a copy of the module's tree, whose go.mod pins the dependencies of its release.
build() {
    tree=$(module_tree "$module@$wanted") || return 1
    rm -rf "$work/tree" && cp -r "$tree" "$work/tree" && chmod -R u+w "$work/tree" && cd "$work/tree" || return 1
    # The manifests that k3s applies at startup, including its RBAC roles.
    cp -r manifests/* pkg/deploy/embed/
    release="v$version+k3s1"
    flags="-s -w -X $module/pkg/version.Version=$release"
    # k3s refuses to start unless this matches the Go version that compiled it.
    flags="$flags -X $module/pkg/version.UpstreamGolang=$(go env GOVERSION)"
    for package in k8s.io/component-base k8s.io/client-go/pkg; do
        flags="$flags -X $package/version.gitVersion=$release"
    done
    containerd=$(go list -m -f '{{.Replace.Version}}' github.com/containerd/containerd/v2)
    flags="$flags -X github.com/containerd/containerd/v2/version.Version=$containerd"
    tags="ctrd netcgo osusergo providerless urfave_cli_no_docs sqlite_omit_load_extension"
    set -- -trimpath -buildvcs=false -gcflags "$gcflags" -ldflags "$flags"
    CGO_ENABLED=1 go build "$@" -tags "$tags" -o "$work/bin/k3s" ./cmd/server &&
        go build "$@" -mod=mod -o "$work/bin/" github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2 &&
        ln -s k3s "$work/bin/kubectl" # k3s acts as kubectl when invoked under that name.
}

target="$root/.tools/k3s-$version"
if missing "$target/k3s"; then
    need_packages cc="gcc libc6-dev"
    say "building k3s $version (25 minutes on two cores)"
    build_into "$target" build
fi
dns="$root/.tools/lab-coredns-$coredns"
if missing "$dns/coredns"; then
    say "building CoreDNS $coredns (a minute)"
    go_build "$dns" "" "github.com/coredns/coredns@v$coredns" tests/support/kubelab/coredns
fi
sh scripts/make pause
say "k3s $version and its supporting programs are in .tools/"
