"""A node that runs k3s, as a server or as an agent."""

import json
from pathlib import Path

from kubelab.node import PULL_TIMEOUT, KubeNode
from kubelab.programs import program
from lab.process import WAIT_TIMEOUT

_CONFIG = Path("/etc/rancher/k3s/config.yaml")
_KUBECONFIG = Path("/etc/rancher/k3s/k3s.yaml")

_SERVER = {
    "flannel-backend": "none",
    # These add-ons need images from the internet.
    "disable": ["coredns", "local-storage", "metrics-server", "servicelb", "traefik"],
    "disable-helm-controller": True,
    "etcd-disable-snapshots": True,
}


class K3sNode(KubeNode):
    archives = Path("/var/lib/rancher/k3s/agent/images")
    kubelet_drop_ins = Path("/var/lib/rancher/k3s/agent/etc/kubelet.conf.d")

    def _programs(self) -> dict[str, Path]:
        return dict.fromkeys(("k3s", "crictl"), program("k3s"))

    def _configuration(self, joins: KubeNode | None, dns: str | None) -> dict[Path, str]:
        settings = self._settings
        config: dict[str, object] = {
            "node-name": self.name,
            "node-ip": self.address,
            "token": "lab",
            "kubelet-arg": settings.all_kubelet_flags,
            "node-label": settings.labels,
            "node-taint": settings.taints,
            "server": joins and f"https://{joins.api_endpoint}",
        }
        if not self.runtime.is_embedded:
            config["container-runtime-endpoint"] = f"unix://{self.runtime.socket}"
        if settings.role == "server":
            config |= {**_SERVER, "cluster-dns": dns, "kube-apiserver-arg": settings.api_server_flags}
        chosen = {name: value for name, value in config.items() if value}
        return {_CONFIG: json.dumps({**chosen, **settings.config}, indent=1)}

    def _begin_kubernetes(self) -> None:
        self.machine.start("k3s", "k3s", self._settings.role)

    def start_kubernetes(self) -> None:
        self._begin_kubernetes()
        self._wait_containerd("k3s")

    def stop_kubernetes(self) -> None:
        self.machine.stop("k3s")

    def kubeconfig(self) -> str:
        return self.machine.path(_KUBECONFIG).read_text().replace("127.0.0.1", self.address)

    def pull(self, reference: str) -> None:
        self._crictl("pull", reference, timeout=PULL_TIMEOUT)

    def remove_image(self, reference: str) -> None:
        self._crictl("rmi", reference)

    def _crictl(self, *arguments: str, timeout: float = WAIT_TIMEOUT) -> None:
        endpoint = f"--runtime-endpoint=unix://{self.runtime.socket}"
        self.machine.run("crictl", endpoint, f"--timeout={timeout:g}s", *arguments, timeout=timeout)
