# Helm 3, for the tests of the chart.
#
# Installs conda-forge's build as .tools/helm3-VERSION/helm, unless it exists. Needs micromamba. HELM_VERSION selects
# another version.
version=${HELM_VERSION:-3.18.5}
target="$root/.tools/helm3-$version"
if [ ! -x "$target/helm" ]; then
    say "installing helm $version"
    mkdir -p "$target"
    # The program is static, and appears in one step, so a concurrent script needs no lock.
    work=$(mktemp -d "$target/XXXXXX")
    trap 'rm -rf "$work"' EXIT
    conda_install "$work/env" "kubernetes-helm=$version"
    cp "$work/env/bin/helm" "$work/helm"
    mv "$work/helm" "$target/helm"
fi
say "helm $version is in .tools/helm3-$version"
