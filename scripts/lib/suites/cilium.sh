# The chart under real Cilium, on upstream Kubernetes.
#
# Runs the tests of network policies on a kubeadm cluster in which Cilium replaces kube-proxy. Besides what the suite
# kubeadm needs, it needs cgroup v2, also beside v1. An agent starts only if it is confined to its node.
#   scripts/test cilium [PYTEST OPTIONS]
#   scripts/test cilium FILE...              other tests of tests/kube, under Cilium
need_lab clang-19=clang-19 bpftool=bpftool
sh scripts/make cilium
case "${1:-}" in
"" | -*)
    sh scripts/make helm
    sh scripts/make previous image
    set -- tests/kube/test_confinement.py tests/kube/test_network_policy.py tests/kube/test_blocked_api_server.py \
        tests/kube/test_cilium.py tests/kube/test_mixed_rollout.py "$@"
    ;;
esac
exec sh scripts/test kubeadm "$@" --kubernetes kubeadm-cilium --timeout 1800
