"""Transfers blobs and manifests between nodes.

The modules, in the order that an image pull uses them:

    interface   the download API that the mirror's registry endpoint calls
    fetcher     implements that API
    sources     tries each peer that the router suggests
    holder      sends one request to one peer
    stream      streams a blob, resuming from another peer after a failure
    watchdog    detects a peer that has almost stopped sending
    manifests   fetches and verifies manifests, merging duplicate requests
    server      serves this node's content to peers
    priority    delays background uploads while pulls are served
    speed_test  tests the bandwidth between two nodes
    history     remembers banned peers and transfer rates across requests
    config      timeouts and upload limits
    metrics     Prometheus metrics
"""
