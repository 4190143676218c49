"""Builds, connects and runs a node's components. This package owns the long-lived nursery.

lifecycle     startup, signals and graceful shutdown
assembly      builds the components
signals       connects components that call each other
tasks         the table of long-lived tasks, and their supervisor
first_join    keeps the node unready until its ring has the members
watchdog      releases pulls when the event loop is stuck, from `watchdog_process`
heap          returns freed memory to the kernel
mounts        notices when the node replaces a mounted directory
machine       the sockets, clocks and randomness that the components receive
listeners     binds the registry and status ports
status        serves the status port
advertising   chooses the addresses and zone to advertise
labels        follows this Node's labels, for `--warm-on`
blob_probes   probes a registry for a late pull
commands      handlers for `keyring` and `prefetch`
earning       earns a grant for the plugin's `cover`
declarations  handlers for `pause`, `resume`, `outage` and `purge`
ledger        feeds the pull ledger, and passes its reports to diagnostics
membership    wiring for gossip and the transports between nodes
routing       wiring for the directory and the declarations
endpoint      wiring for the mirror that containerd talks to
prefetching   wiring for a prefetch with a pull secret
resolution    wiring for image name resolution
transfers     wiring for the swarm and the routes that serve peers
storage       wiring for the store, `--keep-layers` and corrupt downloads
pods          wiring for `--pod-image`
spares        wiring for `--min-copies`
warming       wiring for `--warm`
cluster_view  wiring for cluster-wide reports
checks        lists every source of `doctor`'s findings
diagnosis     wiring for the observers of this node's pulls
"""

from spegel_gossip.node.lifecycle import run_node

__all__ = ["run_node"]
