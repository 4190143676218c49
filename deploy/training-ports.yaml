# For clusters that run distributed training on the host network. Use it in addition to the platform's values.
#
# The mirror's default port, 29500, is also PyTorch's default MASTER_PORT, and further jobs often count up from there.
# On GKE and Bottlerocket, change the port in the node's mirror settings too.
service:
  registry:
    port: 21500
  router:
    port: 21501
  metrics:
    port: 21502
  cleanup:
    port: 21503
