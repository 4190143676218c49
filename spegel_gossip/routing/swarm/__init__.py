"""The swarm: the registry sends a blob once, and the nodes exchange it in pieces as it arrives.

This package does no I/O. `transfer/` drives it on a node, and the tests drive it in a simulator. The rules
and their reasons are in docs/architecture.md#the-swarm.

    node      one member's state machine, which connects the rest
    messages  what members tell each other

On a blob's ring owner:

    owner     grants the lease, and deals each reader its sources
    mesh      the graph from which the sources are dealt
    legacy    answers members that run a release before 0.4.0

On a node that downloads the blob:

    fetch     one request from containerd, and the owner that it asks
    pieces    which piece moves on which link
    slots     this node's leases, and containerd's download queue
    bypass    when to ask for a second lease

An *origin* is a node through which a blob enters a zone: a holder, a lease holder, or the one reader that
reads from another zone.
"""
