"""A peer-to-peer OCI registry mirror for Kubernetes nodes, with SWIM gossip.

Start with docs/architecture.md, which shows the packages and follows a pull through them.
"""
