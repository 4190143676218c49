"""Moves blobs and manifests between nodes.

Downloading, in the order in which a request passes through:

    fetcher     the API that the registry endpoint calls
    download    the loop that reads one blob, from whichever of its `sources` is next
    reader      the sources of containerd's requests, which the swarm deals
    links       one link to a source of pieces
    search      the sources of all other requests: complete copies, one after another
    following   the downloads that no pull is waiting for, and their handover to one
    requests    one HTTP request to a peer
    peers       what all downloads share, and `suspects`, the senders of corrupt blobs

Uploading:

    server      the routes, and their limits
    uploads     the active uploads, and the source's end of a link
    integrity   checks a copy that a reader suspects

`swarm` drives the engine of `spegel_gossip.swarm`. `saved_history` keeps its measurements across restarts.
`cpu_delay` reads how long the mirror waits for a CPU, and `cpu_history` remembers when it did.
`config` has the limits, and `metrics` the counters.
"""
