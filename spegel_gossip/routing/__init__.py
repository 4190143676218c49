"""Finds the nodes that hold a blob or tag.

directory  the distributed table of holders, without I/O
lookup     connects `directory` to the network, and implements `interfaces.routing`
"""
