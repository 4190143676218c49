# Argo CD, for the Kubernetes tests.
#
# Installs conda-forge's Argo CD and Redis into .tools/, unless they exist. The CRDs come from Argo CD's Go module.
# Needs micromamba, Go 1.27 and the Go module proxy.
. scripts/lib/go.sh
version=3.4.3
target="$root/.tools/argocd-$version"
if missing "$target/installed"; then
    say "installing Argo CD $version"
    rm -rf "$target"
    # The one program is also the controller and the repo server.
    conda_install "$target" argocd-cli=$version redis-server
    tree=$(retry module_tree "github.com/argoproj/argo-cd/v3@v$version") ||
        fail "cannot download Argo CD's module. Is the Go module proxy reachable?"
    install -D -m 644 -t "$target/crds" "$tree"/manifests/crds/app*-crd.yaml
    install /dev/null "$target/installed"
fi
say "Argo CD $version is in .tools/"
