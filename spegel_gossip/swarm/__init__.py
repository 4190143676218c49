"""The swarm: the registry sends a blob once, and the nodes exchange it as it arrives.

This package does no I/O. `transfer/` drives it on a node, and the tests drive it in a simulator. The rules
and their reasons are in docs/architecture.md#the-swarm.

    node      one member's state machine, which connects the rest
    messages  what members tell each other

On a node that downloads a blob:

    state     requests, leases and pulls, and `owner_choice`, the owner that each asks
    pieces    which piece moves on which link
    slots     this node's leases, and containerd's download queue
    pulls     groups the requests of one pull, and sends a late pull to the registry
    schedule  when a pull is late, and when its trial wins
    history   the rates that registries have given the cluster

On a ring owner:

    owner     grants a blob's lease, and deals each reader its sources
    mesh      the graph from which the sources are dealt
    turns     rations the trials of a repository
"""
