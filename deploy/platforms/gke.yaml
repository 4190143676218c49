# Google Kubernetes Engine.
#
# GKE generates containerd's configuration from the cluster's or node pool's runtime configuration file. Add the mirror
# there, with one entry per registry (at most 25):
#
#   registryHosts:
#     - server: registry.example.com
#       hosts:
#         - host: http://127.0.0.1:29500
#           capabilities: [HOST_CAPABILITY_PULL, HOST_CAPABILITY_RESOLVE]
#
# The mirror keeps the layers that containerd would discard.
priorityClassQuota: true
spegelGossip:
  containerdMirrorAdd: false
