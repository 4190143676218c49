# k3s.
#
# k3s rewrites certs.d whenever its service starts. The mirror restores its entries within a second.
# Do not also enable the embedded mirror (--embedded-registry).
spegelGossip:
  containerdSock: /run/k3s/containerd/containerd.sock
  containerdRegistryConfigPath: /var/lib/rancher/k3s/agent/etc/containerd/certs.d
  containerdRoot: /var/lib/rancher/k3s/agent/containerd
