"""Connects the `directory` and `swarm` state machines to the network, the clock and the local store.

router        the entry point: implements `Router`, and applies membership and content events
sessions      selects the peers to try for one blob download
queries       looks up which nodes have a blob or tag
choice        ranks peers by zone and load
pending       tracks the requests that are waiting for a response
fetch_driver  runs the timers and dispatches incoming messages
transport     sends messages over UDP or HTTP
facts         a cluster-wide key-value store for image and registry metadata
tags          advertises and timestamps tags
indexer       records which digests each repository references
views         collects data for diagnostic commands
metrics       Prometheus metrics
"""
