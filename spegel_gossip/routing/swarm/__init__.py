"""The swarm: the registry sends a blob once, and the nodes read it from each other as it arrives.

This package does no I/O: messages, events and the time go in, and messages come out. See docs/swarm.md.

    node           the engine of one member, driven by the node and by the simulator
    messages       what members send each other; `codec` encodes it

As a reader:

    request        one request from containerd
    lease_request  asks the blob's owners for a source or a lease
    downloads      progress reports, and when a lease is released
    stalls         when a source counts as stalled
    pulls          groups blobs by image
    slots          when a request yields containerd's download slot

As an owner:

    owner          leases and pending requests
    rollout        the state of one blob's tree
    placement      which source a node gets

Rates:

    uplink         finds saturated links, using the meters in `rates`
    bottleneck     decides which end of a link is slow
    speed_tests    short transfers that measure a link; `link_checks` decides when they run
    upstream       the registry as a source
    steering       acts on these conclusions
"""
