"""Blobs and manifests between nodes.

In the order of a pull:

    fetcher     gets a blob or a manifest from those who have it (`BlobFetcher`)
    sources     whom to ask next: holders that the router names, or sources in the swarm
    holder      one request to one holder
    stream      a blob from one holder after another, and when one is left for the next
    manifests   read, verified, and fetched once however many ask
    server      the other end: what this node holds, for other members
    history  what this node remembers of its transfers
    arrivals    what arrived here and from where, for the operator
    config      how hard holders are tried, and how much is given to others
    metrics     what all of it counts
"""
