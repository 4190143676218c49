# Cilium's agent, operator and CNI plugin, for the Kubernetes tests.
#
# Builds them into .tools/, with the sources of the agent's BPF programs, unless they exist. Takes ten CPU minutes. Needs
# Go 1.27 and the Go module proxy.
. scripts/lib/go.sh
version=1.20.6
module=github.com/cilium/cilium

# build: compiles in the module's own tree, because its go.mod has a `replace` line.
build() {
    tree=$(module_tree "$module@v$version") && cd "$tree" || return 1
    # Only the standard library is optimised, which shortens the build. The tag leaves out every cloud's operator.
    go build -trimpath -buildvcs=false -gcflags "$gcflags -N -l" -gcflags "std=-dwarf=false" -tags ipam_provider_operator \
        -ldflags "-s -w -X $module/pkg/version.ciliumVersion=$version" -o "$work/bin/" ./daemon ./operator ./plugins/cilium-cni &&
        mv "$work/bin/daemon" "$work/bin/cilium-agent" &&
        mv "$work/bin/operator" "$work/bin/cilium-operator-generic" &&
        cp -r --no-preserve=mode bpf "$work/bin/"
}

target="$root/.tools/cilium-$version"
if missing "$target/cilium-agent"; then
    say "building Cilium $version (ten CPU minutes)"
    build_into "$target" build
fi
say "Cilium $version is in .tools/"
