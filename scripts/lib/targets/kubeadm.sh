# Upstream Kubernetes and Helm 4, for the Kubernetes tests.
#
# Installs conda-forge's Kubernetes, Helm and CoreDNS into .tools/, and builds containerd with its shim, unless they exist.
# Takes two minutes. Needs micromamba, Go 1.26 and the Go module proxy.
. scripts/lib/go.sh
version=1.34.3
containerd=2.4.3
sh scripts/make containerd $containerd
sh scripts/make pause
shim="$root/.tools/shim-$containerd"
if missing "$shim/containerd-shim-runc-v2"; then
    say "building the shim of containerd $containerd"
    go_build "$shim" "" "github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2@v$containerd"
fi
target="$root/.tools/kubernetes-$version"
if missing "$target/installed"; then
    say "installing Kubernetes $version and Helm 4"
    rm -rf "$target"
    conda_install "$target" kubernetes-server=$version kubernetes-node=$version kubernetes-client=$version \
        kubernetes-helm=4.2.0 coredns=1.8.4
    # micromamba adds the programs one by one, so none of them shows that it has finished.
    install /dev/null "$target/installed"
fi
say "Kubernetes $version and its supporting programs are in .tools/"
