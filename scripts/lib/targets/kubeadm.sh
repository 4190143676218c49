# Upstream Kubernetes and Helm 4, for the Kubernetes tests.
#
# Installs conda-forge's Kubernetes, Helm and CoreDNS into .tools/, and builds containerd with its shim, unless they exist.
# Takes two minutes. Needs micromamba, Go 1.27 and the Go module proxy.
#   scripts/make kubeadm [VERSION]     also builds this release of Kubernetes, such as 1.38.0, in about 35 CPU minutes
. scripts/lib/go.sh
packaged=1.34.3
version=${1:-$packaged}
containerd=2.4.4
echo "$version" | grep -Eqx '1\.[0-9]+\.[0-9]+' || fail "'$version' is no release of Kubernetes. Write it as 1.38.0."

# build_kubernetes: builds the programs of $version from its Go module.
build_kubernetes() {
    module=k8s.io/kubernetes
    tree=$(retry module_tree "$module@v$version") || fail "the Go module proxy has no $module@v$version."
    # The module takes its libraries from directories that it does not contain. Each is published as v0.MINOR.PATCH.
    libraries=$(sed -n "s|^[[:space:]]*\(k8s.io/[^ ]*\) => ./staging/.*|\1=\1@v0.${version#1.}|p" "$tree/go.mod")
    minor=$(echo "$version" | cut -d. -f2) flags="" programs=""
    for package in k8s.io/component-base/version k8s.io/client-go/pkg/version; do
        flags="$flags -X $package.gitVersion=v$version -X $package.gitMajor=1 -X $package.gitMinor=$minor"
    done
    for name in kubeadm kubelet kubectl kube-apiserver kube-controller-manager kube-scheduler kube-proxy; do
        programs="$programs $module/cmd/$name@v$version"
    done
    # shellcheck disable=SC2086 # lists of words
    go_build "$root/.tools/kubernetes-$version/bin" "$flags" $libraries $programs
}

sh scripts/make containerd $containerd
sh scripts/make pause
shim="$root/.tools/shim-$containerd"
if missing "$shim/containerd-shim-runc-v2"; then
    say "building the shim of containerd $containerd"
    go_build "$shim" "" "github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2@v$containerd"
fi
target="$root/.tools/kubernetes-$packaged"
if missing "$target/installed"; then
    say "installing Kubernetes $packaged and Helm 4"
    rm -rf "$target"
    conda_install "$target" kubernetes-server=$packaged kubernetes-node=$packaged kubernetes-client=$packaged \
        kubernetes-helm=4.2.0 coredns=1.8.4
    # micromamba adds the programs one by one, so none of them shows that it has finished.
    install /dev/null "$target/installed"
fi
if missing "$root/.tools/kubernetes-$version/bin/kubeadm"; then
    say "building Kubernetes $version (20 minutes on two cores)"
    build_kubernetes
fi
say "Kubernetes $version and its supporting programs are in .tools/"
