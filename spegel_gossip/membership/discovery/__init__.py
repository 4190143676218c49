"""Finds seeds, which are addresses of members through which a node can join the cluster.

The seed sources are polled for as long as the node runs, so a partitioned cluster always merges again. This
package also holds all other access to the Kubernetes API. Addresses of previously seen members are cached by
`gossip`.
"""
