# k0s.
#
# Put this into /etc/k0s/containerd.d/registry.toml on every node, unless a file there already sets config_path:
#
#   version = 3                                             # containerd 1.x: 2
#   [plugins."io.containerd.cri.v1.images".registry]        # 1.x: plugins."io.containerd.grpc.v1.cri".registry
#     config_path = "/etc/k0s/containerd.d/certs.d"
spegelGossip:
  containerdSock: /run/k0s/containerd.sock
  containerdRegistryConfigPath: /etc/k0s/containerd.d/certs.d
  containerdRoot: /var/lib/k0s/containerd
