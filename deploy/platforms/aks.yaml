# Azure Kubernetes Service.
#
# With startupTaint.enabled, set the taint with `az aks update --node-init-taints`. AKS does not let anyone remove a taint
# that was set with --node-taints, so the nodes would stay unschedulable.
spegelGossip:
  # containerd's default. The mirror edits the second directory only where containerd reads it.
  containerdRegistryConfigPath: /etc/containerd/certs.d:/etc/docker/certs.d
  containerdConfigPathLink: true
