"""A peer-to-peer OCI registry mirror for Kubernetes nodes, with SWIM gossip.

Start with docs/architecture.md, which lists the packages, and says where to find what.
"""
