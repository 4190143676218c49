# Google Kubernetes Engine.
#
# The traps: its containerd is configured by the settings of the cluster or node pool alone. They name the mirror in the
# runtime configuration file, with one entry for each registry (25 at most):
#
#   registryHosts:
#     - server: registry.example.com
#       hosts:
#         - host: http://127.0.0.1:29500
#           capabilities: [HOST_CAPABILITY_PULL, HOST_CAPABILITY_RESOLVE]
#
# And it throws layers away after unpacking them. Nodes then share an image only while it arrives at one of them.
priorityClassQuota: true
spegelGossip:
  containerdMirrorAdd: false
