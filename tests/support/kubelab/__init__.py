"""Runs real k3s clusters on one machine, without Docker, virtual machines or internet access.

Each node runs k3s in its own network, mount, PID, UTS and cgroup namespaces. A hostPath is therefore a
different file on each node, and the host is never modified. The registry and the bridge come from `lab`. This
needs root, and the programs that scripts/make k3s puts in .tools/.

- `programs`: locates the executables
- `machine`: a simulated machine (`machine.sh` boots it, and `pause.go` is its init)
- `runtime`: a node's containerd, either embedded in k3s or external
- `node`: a machine that runs k3s, and its configuration
- `dns`: CoreDNS, running outside the nodes
- `archives`: builds runnable images
- `cluster`: `KubeCluster`, which sets everything up and tears it down
"""
