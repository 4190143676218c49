# Helm, for the tests of the chart.
#
# Builds helm from its Go module into .tools/helm-VERSION, for the tests of deploy/ (a minute; needs Go 1.26 and the
# Go module proxy), unless it exists. HELM_VERSION selects another version.
. scripts/lib/go.sh
version=${HELM_VERSION:-3.18.4}
target="$root/.tools/helm-$version"
if missing "$target/helm"; then
    say "building helm $version (a minute)"
    # Set the Kubernetes version that helm assumes without a cluster, as its release builds do.
    kubernetes="-X helm.sh/helm/v3/pkg/chartutil.k8sVersionMajor=1 -X helm.sh/helm/v3/pkg/chartutil.k8sVersionMinor=33"
    lint="-X helm.sh/helm/v3/pkg/lint/rules.k8sVersionMajor=1 -X helm.sh/helm/v3/pkg/lint/rules.k8sVersionMinor=33"
    go_build "$target" "-X helm.sh/helm/v3/internal/version.version=v$version $kubernetes $lint" "helm.sh/helm/v3/cmd/helm@v$version"
fi
say "helm $version is in .tools/helm-$version"
