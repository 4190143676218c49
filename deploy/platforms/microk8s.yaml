# MicroK8s.
#
# `current` is a link to the snap's revision. After a snap refresh, run `kubectl rollout restart daemonset` so that the
# pods mount the new revision's directory.
spegelGossip:
  containerdSock: /var/snap/microk8s/common/run/containerd.sock
  containerdRegistryConfigPath: /var/snap/microk8s/current/args/certs.d
  containerdRoot: /var/snap/microk8s/common/var/lib/containerd
