# kubeadm, and any containerd installed from packages.
#
# By default, containerd ignores hosts.toml. On 2.2 and later, the link enabled below fixes that without a restart.
# On older releases, add this to /etc/containerd/config.toml on every node, then run `systemctl restart containerd`:
#
#   [plugins."io.containerd.cri.v1.images".registry]        # 1.x: plugins."io.containerd.grpc.v1.cri".registry
#     config_path = "/etc/containerd/certs.d"
#
# `spegel-gossip doctor` prints the exact edit for a node, including any settings to remove first.
spegelGossip:
  # containerd's default. The mirror edits the second directory only where containerd reads it.
  containerdRegistryConfigPath: /etc/containerd/certs.d:/etc/docker/certs.d
  containerdConfigPathLink: true
