"""Finds seeds, which are addresses of members through which a node can join the cluster.

The seed sources are polled for as long as the node runs, so a partitioned cluster always merges again. This
package also holds all other access to the Kubernetes API. Addresses of previously seen members are cached by
`gossip`.

seeds          queries all sources, and resolves host names
srv            DNS SRV records
kubernetes     EndpointSlices, and the node's zone
daemonset      whether the mirror's DaemonSet exists
taints         watches Nodes for a taint, and removes it
taint_watcher  removes overdue startup taints
"""
