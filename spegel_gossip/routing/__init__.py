"""Decides which node to fetch content from.

interface  the types and protocols that other packages use
directory  tracks which nodes have each blob or tag, without I/O
swarm      picks one node to fetch a new blob from upstream and a peer for every other node, without I/O
lookup     connects `directory` and `swarm` to the network, and implements `interface`
"""
