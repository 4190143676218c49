"""The node: builds every part, introduces the rooms to each other, and owns the long-lived nursery.

lifecycle    one life: start, signal, leave, drain, end
assembly     builds the parts, the chosen content store among them
listeners    the sockets for clients of this machine
advertising  the addresses and the zone that others are told
commands     what it does on an operator's word
"""

from spegel_gossip.node.lifecycle import run_node

__all__ = ["run_node"]
