# Amazon EKS with Bottlerocket.
#
# Bottlerocket generates containerd's configuration from the node's settings. Add the mirror to the user data:
#
#   [settings.container-registry.mirrors]
#   "*" = ["http://127.0.0.1:29500"]
#
# The nodes' security group must allow UDP and TCP 29501 between them.
spegelGossip:
  containerdMirrorAdd: false
