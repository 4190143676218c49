# RKE2.
#
# RKE2 rewrites certs.d whenever its service starts. The mirror restores its entries within a second.
# Do not also enable the embedded mirror (embedded-registry: true).
#
# RKE2's RPM turns SELinux on, which denies confined pods containerd's socket. Without SELinux, the type has no effect.
seLinuxOptions:
  type: spc_t
spegelGossip:
  containerdSock: /run/k3s/containerd/containerd.sock
  containerdRegistryConfigPath: /var/lib/rancher/rke2/agent/etc/containerd/certs.d
  containerdRoot: /var/lib/rancher/rke2/agent/containerd
