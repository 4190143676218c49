apiVersion: v2
name: spegel-gossip
description: A peer-to-peer image mirror on every node, with gossip instead of leader election
type: application
version: 0.21.0
appVersion: 0.21.0
kubeVersion: ">=1.26.0-0"
home: https://github.com/spegel-gossip/spegel-gossip
sources: [https://github.com/spegel-gossip/spegel-gossip]
keywords: [registry, mirror, p2p, containerd]
annotations:
  # kubeVersion has no upper bound, so that a new Kubernetes does not block an upgrade of the chart.
  spegel-gossip/supported-kubernetes: 1.26 to 1.38
  # scripts/make release sets these, and the chart's notes read them.
  spegel-gossip/downloads: ""
  spegel-gossip/unpublished-image: ""
