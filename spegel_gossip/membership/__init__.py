"""Cluster membership.

discovery  finds seed addresses in the settings, DNS or the Kubernetes API
gossip     runs the `swim` engine over the network
"""
