"""Runs real k3s and kubeadm clusters on one machine, without Docker, virtual machines or internet access.

Each node has its own network, mount, PID, UTS and cgroup namespaces. A hostPath is therefore a different file
on each node, and the host is never modified. The registry and the bridge come from `lab`. This needs root,
and the programs that scripts/make k3s or scripts/make kubeadm puts in .tools/.

- `programs`: locates the executables
- `machine`: a simulated machine (`machine.sh` boots it, and `pause.go` is its init)
- `runtime`: a node's containerd, either embedded in k3s or external
- `node`: what the nodes of every platform have in common
- `k3s`, `kubeadm`: how each platform configures and starts a node
- `cilium`: a kubeadm node under Cilium, whose agent `confinement` keeps off the host
- `platforms`: the platforms from which a cluster chooses
- `dns`: CoreDNS, running outside the nodes
- `archives`: builds runnable images
- `cluster`: `KubeCluster`, which sets everything up and tears it down
"""
