"""Runs CoreDNS outside the nodes, because the CoreDNS bundled with k3s needs an image from the internet."""

from pathlib import Path

from kubelab.programs import program
from lab.network import Namespace
from lab.process import Process, wait_until

_READY_PORT = 8181


class ClusterDns:
    """The cluster's DNS server, which has its own IP address."""

    def __init__(self, namespace: Namespace, directory: Path) -> None:
        self.namespace = namespace
        self._directory = directory
        self._process: Process | None = None

    @property
    def address(self) -> str:
        """The IP address to which pods send DNS queries."""
        return self.namespace.address

    def start(self, kubeconfig: str) -> None:
        """Start CoreDNS unless it is running, and wait until it responds."""
        if self._process is not None:
            return
        admin = self._directory / "dns.conf"
        admin.write_text(kubeconfig)
        zone = f"kubernetes cluster.local in-addr.arpa {{\n    kubeconfig {admin}\n    ttl 1\n  }}"
        corefile = self._directory / "Corefile"
        corefile.write_text(
            f".:53 {{\n  bind {self.address}\n  errors\n  ready {self.address}:{_READY_PORT}\n  {zone}\n}}\n"
        )
        argv = self.namespace.argv(str(program("coredns")), "-conf", str(corefile))
        self._process = process = Process(argv, log=self._directory / "dns.log")
        wait_until(
            self._is_answering,
            what="CoreDNS to answer",
            logs=[process.log],
            still_possible=process.is_running,
        )

    def stop(self) -> None:
        """Stop CoreDNS, so that cluster names no longer resolve."""
        if self._process is not None:
            self._process.kill()
            self._process = None

    def _is_answering(self) -> bool:
        try:
            return self.namespace.get(self.address, _READY_PORT, "/ready", timeout=2.0)[0] == 200
        except OSError:
            return False
