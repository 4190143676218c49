"""Decides which node to fetch content from.

directory  tracks which nodes have each blob or tag, without I/O
swarm      picks one node to fetch a new blob from the registry, and sources for the others, without I/O
lookup     connects `directory` to the network, and implements `interfaces.routing`
"""
