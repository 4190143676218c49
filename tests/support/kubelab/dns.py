"""Runs CoreDNS outside the nodes, because each platform's own needs an image from the internet."""

from pathlib import Path

from lab.network import Namespace
from lab.process import Process, wait_until

_READY_PORT = 8181


class _CoreDns:
    """A DNS server, which has its own IP address."""

    def __init__(self, program: Path, namespace: Namespace, directory: Path) -> None:
        self._program = program
        self.namespace = namespace
        self._directory = directory
        self._process: Process | None = None

    @property
    def address(self) -> str:
        """The IP address to which clients send DNS queries."""
        return self.namespace.address

    def _serve(self, plugins: str) -> None:
        """Start CoreDNS unless it is running, and wait until it responds."""
        if self._process is not None:
            return
        corefile = self._directory / f"{self.namespace.name}.corefile"
        ready = f"ready {self.namespace.host}:{_READY_PORT}"
        corefile.write_text(f".:53 {{\nbind {self.address}\nerrors\n{ready}\n{plugins}\n}}\n")
        argv = self.namespace.argv(str(self._program), "-conf", str(corefile))
        self._process = process = Process(argv, log=corefile.with_suffix(".log"))
        wait_until(
            self._is_answering,
            what="CoreDNS to answer",
            logs=[process.log],
            still_possible=process.is_running,
        )

    def stop(self) -> None:
        """Stop CoreDNS, so that its names no longer resolve."""
        if self._process is not None:
            self._process.kill()
            self._process = None

    def _is_answering(self) -> bool:
        try:
            return self.namespace.get(self.address, _READY_PORT, "/ready", timeout=2.0)[0] == 200
        except OSError:
            return False


class SiteDns(_CoreDns):
    """The resolver in the nodes' resolv.conf, which knows the registry's names."""

    def start(self, hosts_file: Path) -> None:
        self._serve(f"hosts {hosts_file}")


class ClusterDns(_CoreDns):
    """The pods' resolver, which forwards the names outside the cluster to `upstream`."""

    def __init__(self, program: Path, namespace: Namespace, directory: Path, upstream: SiteDns) -> None:
        super().__init__(program, namespace, directory)
        self._upstream = upstream

    def start(self, kubeconfig: str, *, domain: str = "cluster.local") -> None:
        admin = self._directory / "dns.conf"
        admin.write_text(kubeconfig)
        zone = f"kubernetes {domain} in-addr.arpa {{\nkubeconfig {admin}\nttl 1\n}}"
        self._serve(f"{zone}\nforward . {self._upstream.address}")
