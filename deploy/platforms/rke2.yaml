# RKE2.
#
# RKE2 rewrites certs.d whenever its service starts. The mirror restores its entries within a second.
# Do not also enable the embedded mirror (embedded-registry: true).
spegelGossip:
  containerdSock: /run/k3s/containerd/containerd.sock
  containerdRegistryConfigPath: /var/lib/rancher/rke2/agent/etc/containerd/certs.d
  containerdRoot: /var/lib/rancher/rke2/agent/containerd
