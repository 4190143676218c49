# The chart on upstream Kubernetes, with Helm 4.
#
# Runs tests/kube on clusters that kubeadm sets up, without the tests that need k3s. The nodes are namespaces on this
# machine, which needs root, micromamba and Go 1.27.
#   scripts/test kubeadm [PYTEST OPTIONS]     -m "" includes the long cases; --kubernetes kubeadm-ipv6 is IPv6 only
#   scripts/test kubeadm FILE...              only these tests, without building Spegel and the previous release
#   scripts/test kubeadm VERSION [ARGUMENTS]  on this release of Kubernetes, such as 1.38.0, which it builds first
export CI=true # a skipped test is a failure
need_lab etcd=etcd-server promtool=prometheus
[ -x /opt/cni/bin/bridge ] || need_packages /usr/lib/cni/bridge=containernetworking-plugins
case "${1:-}" in
[0-9]*) export KUBERNETES_VERSION="$1" && shift ;;
esac
sh scripts/make kubeadm "${KUBERNETES_VERSION:-}"
ensure_venv
# The installer's own step, which builds the image only if its sources have changed. The lab's images are amd64.
PYTHONPATH=deploy "$venv/bin/python" -c "from installer.image import build_image; build_image('amd64')"
case "${1:-}" in
"" | -*)
    sh scripts/make spegel
    sh scripts/make helm
    sh scripts/make previous image
    set -- -m "not matrix" tests/kube "$@"
    ;;
esac
exec "$venv/bin/pytest" -q --timeout 600 --kubernetes kubeadm "$@"
