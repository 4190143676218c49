"""A kubeadm node whose network is Cilium's, with its host firewall and in the place of kube-proxy.

The agent and the operator are plain processes, because their images are on the internet.
"""

import http.client
import json
import socket
from contextlib import closing
from pathlib import Path
from typing import Any

from kubelab.confinement import CGROUP_MOUNT, CONFINED, check_confinement, prepare_confinement
from kubelab.kubeadm import KubeadmNode
from kubelab.machine import BIN
from kubelab.node import CNI_PLUGINS, KubeNode
from kubelab.programs import cni_directory, program
from lab.process import WAIT_TIMEOUT, wait_until

START_TIMEOUT = 600.0
"""Seconds for an agent to start, which includes compiling its BPF programs."""

_AGENT = "cilium-agent"
_OPERATOR = "cilium-operator-generic"
_KUBECONFIG = Path("/etc/cilium.conf")
_SOCKET = Path("/run/cilium/cilium.sock")
_LIBRARY = Path("/opt/cilium")

_SHARED_FLAGS = (
    f"--k8s-kubeconfig-path={_KUBECONFIG}",
    "--ipam=kubernetes",
    "--enable-ipv6=false",
    "--enable-gops=false",
)
_OPERATOR_FLAGS = (
    "--k8s-namespace=kube-system",
    "--unmanaged-pod-watcher-interval=0",
    # On a busy machine, the leader would lose its lease and exit.
    "--leader-election-lease-duration=10m",
    "--leader-election-renew-deadline=9m",
)
_AGENT_FLAGS = (
    f"--cgroup-root={CGROUP_MOUNT}",
    f"--lib-dir={_LIBRARY}",
    "--devices=eth0",
    "--enable-host-firewall",
    "--enable-l7-proxy=false",
    "--enable-health-checking=false",
    "--enable-endpoint-health-checking=false",
    "--write-cni-conf-when-ready=/etc/cni/net.d/05-cilium.conflist",
)


class CiliumNode(KubeadmNode):
    def _network_binds(self) -> dict[Path, Path]:
        return {
            BIN / _AGENT: program(_AGENT, "cilium"),
            BIN / _OPERATOR: program(_OPERATOR, "cilium"),
            BIN / "clang": program("clang-19"),
            _LIBRARY / "bpf": program("bpf", "cilium"),
            CNI_PLUGINS / "cilium-cni": program("cilium-cni", "cilium"),
            CNI_PLUGINS / "loopback": cni_directory() / "loopback",
        }

    def _network_files(self) -> dict[Path, str]:
        # containerd watches the directory, in which the agent writes its configuration.
        return {Path("/etc/cni/net.d/empty"): ""}

    def _first_documents(self, dns: str | None) -> list[dict[str, Any]]:
        first, cluster, *others = super()._first_documents(dns)
        first["skipPhases"].append("addon/kube-proxy")
        cluster["networking"]["podSubnet"] = "10.42.0.0/16"
        return [first, cluster, *others]

    def begin_network(self, server: KubeNode) -> None:
        wait_until(
            lambda: not self.machine.is_up("kubeadm"),
            what=f"kubeadm to set up {self.name}",
            timeout=START_TIMEOUT,
            logs=self.machine.logs,
        )
        self.machine.write(_KUBECONFIG, server.kubeconfig())
        prepare_confinement(self.machine, self._cgroup)
        if server is self:
            self._start(_OPERATOR, *_OPERATOR_FLAGS)
        self._start_agent(replaces_kube_proxy=True)

    def wait_network(self) -> None:
        wait_until(
            self.is_settled,
            what=f"Cilium's agent on {self.name}",
            timeout=START_TIMEOUT,
            logs=self.machine.logs,
            still_possible=lambda: self.machine.is_up(_AGENT),
        )

    def restart_agent(self, *, replaces_kube_proxy: bool) -> None:
        """Restart the agent, and wait for it. It serves hostPorts only if it replaces kube-proxy."""
        self.machine.stop(_AGENT)
        self._start_agent(replaces_kube_proxy=replaces_kube_proxy)
        self.wait_network()

    def is_settled(self) -> bool:
        """Whether the agent has loaded the programs of all its endpoints. The Node is ready earlier."""
        return {one["status"]["state"] for one in self._endpoints()} == {"ready"}

    def _endpoints(self) -> list[dict[str, Any]]:
        connection = http.client.HTTPConnection("localhost")
        connection.sock = link = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        link.settimeout(WAIT_TIMEOUT)
        with closing(connection):
            try:
                link.connect(str(self.machine.path(_SOCKET)))
                connection.request("GET", "/v1/endpoint")
                response = connection.getresponse()
                body = response.read()
            except OSError, http.client.HTTPException:
                return []
        return list(json.loads(body)) if response.status == http.client.OK else []

    def _start_agent(self, *, replaces_kube_proxy: bool) -> None:
        self._start(_AGENT, *_AGENT_FLAGS, f"--kube-proxy-replacement={json.dumps(replaces_kube_proxy)}")

    def _start(self, name: str, *flags: str) -> None:
        check_confinement(self.machine, self._cgroup, CONFINED)
        environment = ("env", f"K8S_NODE_NAME={self.name}", "CILIUM_K8S_NAMESPACE=kube-system")
        self.machine.start(name, *CONFINED, *environment, name, *_SHARED_FLAGS, *flags)
