# k0s.
#
# First run the commands in docs/platforms.md on every node. They set containerd's config_path, and create its directory.
# Otherwise the pod creates that directory, and k0s restarts containerd for any new entry in containerd.d.
spegelGossip:
  containerdSock: /run/k0s/containerd.sock
  containerdRegistryConfigPath: /etc/k0s/containerd.d/certs.d
  containerdRoot: /var/lib/k0s/containerd
