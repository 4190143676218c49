"""The swarm: the registry sends a blob once, and the nodes read it from each other as it arrives.

This package does no I/O: messages, events and the time go in, and messages come out. See docs/swarm.md.

    node           one member's state machine, used both in production and in the simulator
    messages       what members send each other; `codec` encodes it

On a node that downloads a blob:

    request        one request from containerd
    lease_request  asks for a peer to download from, or for a lease (permission to use the registry)
    downloads      progress reports, and when a lease is released
    stalls         when a source counts as stalled
    pulls          groups blobs by image
    slots          when to end a request early, so that containerd can start a more urgent one

On a blob's ring owner, which coordinates the downloads:

    owner          leases and pending requests
    rollout        which nodes are downloading a blob, and from where
    placement      selects the peer that a node downloads from

Detecting slow links:

    uplink         finds saturated links, using the meters in `rates`
    bottleneck     decides which end of a link is slow
    speed_tests    short transfers that measure a link; `link_checks` decides when they run
    upstream       the registry as a source
    steering       moves downloads away from slow nodes
"""
