# Talos Linux.
#
# The machine configuration needs no change: the mirror keeps the layers that containerd would discard.
# The namespace must admit privileged pods. scripts/install labels it; otherwise run:
#
#   kubectl label namespace NAMESPACE pod-security.kubernetes.io/enforce=privileged
#
# With Cilium's host firewall, also set networkPolicy.cilium.enabled.
spegelGossip:
  containerdRegistryConfigPath: /etc/cri/conf.d/hosts
