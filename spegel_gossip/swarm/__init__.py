"""The swarm: the registry sends a blob once, and the nodes exchange it as it arrives.

This package does no I/O. `transfer/` drives it on a node, and the tests drive it in a simulator. The rules
and their reasons are in docs/internals/swarm.md and late-pulls.md.

Terms used in this package:

    herd         the nodes that pull one image at the same time
    reader       a node that downloads a blob from peers; its *sources* are those peers
    lease        an owner's permission for one node to download a blob from the registry
    entry point  a node through which a blob enters a zone, such as a holder or the lease holder
    deal         an owner's response to a reader: a lease, or the sources that it "deals"
    follower     a reader for which no pull is waiting, such as a node that warms the image
    link         a reader's connection to one source; it carries *runs* of consecutive pieces
    slot         one of containerd's few concurrent downloads
    step aside   to end a response early, so that containerd uses its slot for another blob
    trial        a late pull's test of the registry with one blob; a *turn* permits it

On every node:

    contention  how much a node with busy CPUs stretches its deadlines and timeouts
    node        one member's state machine, which connects the rest
    messages    what members tell each other

On a node that downloads a blob:

    state       requests and leases, and `owner_choice`, which owner a request reports to
    reading     what every reader does: it asks the owner, and moves pieces
    follower    the downloads that no pull is waiting for
    regions     which owners and holders are near enough to use
    pieces      a blob's pieces, and the frames on a link
    window      which pieces a reader takes from each source, and `supply`, which pieces a source offers
    slots       this node's leases, and containerd's download queue
    pulls       groups the requests into pulls, and reports them to their registry's owner
    pull        one pull's state machine, and `transitions`, its table
    estimate    how long a pull can still wait, and `schedule`, the arithmetic of its deadline
    workload    the blobs that a pull needs
    bandwidth   how fast this node's link is, and how fast each source's link is
    history     the measured rates of registries, and this node's own rate, which `intake` measures
    giving_way  how long a slow node leaves its leases to faster nodes

On a ring owner:

    owner     grants a blob's lease, and deals each reader its sources
    mesh      the graph from which the sources are dealt
    pacing    spaces out the reports of a large herd
    turns     rations the trials of a repository
"""
