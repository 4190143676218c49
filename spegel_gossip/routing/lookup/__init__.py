"""Connects the `directory` state machine to the network, the clock and the local store.

router     the entry point: implements `Router`, and applies membership and content events
queries    looks up which nodes have a blob or tag
choice     orders holders, and skips the unreachable ones
driver     runs the timers and dispatches incoming messages
transport  sends messages over UDP or HTTP
facts      a cluster-wide key-value store for image and registry metadata
fact_sharing  copies facts to the nodes that hold the images
grant_expiry  drops the hashes of secrets under policies other than `login`
tags       advertises and timestamps tags
shared_content  decides which local blobs and tags are advertised, and under which keys
holdings   records the provenance of blobs: their repositories
indexer    finds such provenance in the local images
repositories  answers other components' questions about that provenance
private_blobs  saves which digests belong to filtered repositories
views      collects data for diagnostic commands
metrics    Prometheus metrics
"""
