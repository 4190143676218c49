# deploy/manifests, from the chart.
#
# Renders deploy/manifests from the chart, for use with kubectl apply, and the chart's sections.json.
# scripts/test deploy checks that they are up to date.
#   scripts/make manifests [DIRECTORY]
sh scripts/make helm >/dev/null || fail "helm is needed to render the chart."
helm=$(printf '%s\n' "$root"/.tools/helm3-*/helm | tail -n 1)
target=${1:-deploy/manifests}
mkdir -p "$target"
[ $# -gt 0 ] || { ensure_venv run; "$venv/bin/python" scripts/lib/render_sections.py >deploy/chart/sections.json; }
# render FILE VALUES...
render() {
    file=$1
    shift
    {
        echo "# Rendered from deploy/chart by scripts/make manifests. Unless this file comes from a published release, replace the"
        echo "# image with your own (docs/install/helm.md#without-helm). Create the Secret first:"
        echo "#   kubectl create namespace spegel-gossip"
        echo "#   kubectl -n spegel-gossip create secret generic spegel-gossip-key --from-literal=key=\"\$(openssl rand -base64 32)\""
        "$helm" template spegel-gossip deploy/chart --namespace spegel-gossip --no-hooks \
            --set namespace.create=true --set cluster.key.existingSecret=spegel-gossip-key "$@"
    } >"$target/$file"
}
render spegel-gossip.yaml
render pod-network.yaml --set hostNetwork=false --set networkPolicy.enabled=true
render kubernetes-discovery.yaml --set discovery.kind=kubernetes
# cleanup FILE VALUES...: renders the uninstall hook, for installations without Helm
cleanup() {
    file=$1
    shift
    {
        echo "# Rendered from deploy/chart by scripts/make manifests. Reverts the mirror's changes on every node (docs/tasks/uninstall.md)."
        "$helm" template spegel-gossip deploy/chart --namespace spegel-gossip --show-only templates/cleanup.yaml \
            --set cluster.key.existingSecret=spegel-gossip-key "$@"
    } >"$target/$file"
    # These Jobs are applied once, so they keep names that a script can wait for.
    sed -i -E 's/(-cleanup-(pull|wait))-[0-9a-f]{8}"/\1"/' "$target/$file"
}
cleanup cleanup.yaml
# EKS and AKS use the default paths.
for platform in kubeadm k3s rke2 talos microk8s k0s; do
    render "$platform.yaml" --values "deploy/platforms/$platform.yaml"
    cleanup "cleanup-$platform.yaml" --values "deploy/platforms/$platform.yaml"
done
