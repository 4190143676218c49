"""Seed discovery, and the rest of the Kubernetes API access.

A seed is the address of a member through which a node can join. Sources are polled for as long
as the node runs, so a partitioned cluster always heals. `gossip` stores previously seen members.
"""
