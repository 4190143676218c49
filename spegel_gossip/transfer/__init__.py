"""Transfers blobs and manifests between nodes.

In the order of a pull:

    interface   what the registry endpoint uses
    fetcher     implements it
    sources     tries the sources that routing yields
    holder      one request to one source
    stream      one response from successive sources
    watchdog    detects a source that has almost stopped sending
    manifests   verified and coalesced manifest fetches
    server      serves this node's content to peers
    priority    delays background uploads while pulls are served
    speed_test  the transfers of the swarm's speed tests
    history     bans and rates, shared by all requests
    arrivals    where each image's bytes came from
    config      timeouts and upload limits
    metrics     Prometheus metrics
"""
