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
  # scripts/make release sets these, and the chart's notes read them.
  spegel-gossip/downloads: ""
  spegel-gossip/unpublished-image: ""
