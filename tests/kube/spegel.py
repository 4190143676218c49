"""Runs the real Spegel on a node, with the three commands that its chart runs, and their defaults.

It is a process of the node, because in a pod Spegel accepts only its own base image, which the lab lacks.
"""

from contextlib import closing
from pathlib import Path

from kubelab.node import KubeNode
from kubelab.programs import program
from lab.process import wait_until

BACKUP = "_backup"
_PROGRAM = "/opt/spegel"
_PORT, _CLEANUP_PORT = 5000, 8080


class Spegel:
    def __init__(self, node: KubeNode, *, seed: KubeNode) -> None:
        self._node = node
        self._seed = seed
        self.url = f"http://{node.namespace.host}:{_PORT}"
        node.machine.copy(program("spegel"), Path(_PROGRAM))

    def start(self) -> None:
        """Start or restart Spegel. It backs up the hosts files the first time, and later deletes them."""
        self.stop()
        self._node.machine.run(_PROGRAM, "configuration", "--mirror-targets", self.url)
        bootstrap = ("--bootstrap-kind=dns", f"--dns-bootstrap-domain={self._seed.address}")
        self._node.machine.start("spegel", _PROGRAM, "registry", "--data-dir=/var/lib/spegel", *bootstrap)

    def wait_ready(self) -> None:
        self._wait_ready(_PORT)

    def stop(self) -> None:
        self._node.machine.stop("spegel")

    def uninstall(self) -> None:
        """Stop Spegel, and run its uninstall hook, which restores the backup."""
        self.stop()
        self._node.machine.start("spegel", _PROGRAM, "cleanup", f"--addr=:{_CLEANUP_PORT}")
        self._wait_ready(_CLEANUP_PORT)
        self.stop()

    def _wait_ready(self, port: int) -> None:
        def is_ready() -> bool:
            try:
                with closing(self._node.namespace.http("127.0.0.1", port)) as connection:
                    connection.request("GET", "/readyz")
                    return connection.getresponse().status == 200
            except OSError:
                return False

        log = self._node.machine.directory / "spegel.log"
        wait_until(is_ready, what=f"Spegel on {self._node.name}", timeout=120, logs=[log])
