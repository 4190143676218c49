"""A real mirror on loopback that serves an image layout. It needs neither root nor containerd."""

import http.client
from contextlib import closing
from pathlib import Path

from lab.node import PROGRAM
from lab.ports import free_ports
from lab.process import Process

HOST = "127.0.0.1"


class LayoutNode:
    """Keeps its ports and its state directory when it is started again."""

    def __init__(self, directory: Path, name: str) -> None:
        self.name = name
        self.state = directory / name
        self.layout = self.state / "layout"
        self.log = directory / f"{name}.log"
        self.registry, self.peer, self.status = free_ports(3)
        self.process: Process | None = None

    def start(self, *flags: str, seed: LayoutNode | None = None) -> None:
        options = [
            "--plaintext",
            "--store=layout",
            "--resolve-policy=.=fallback",  # so that a kubelet on this machine changes nothing
            f"--node-name={self.name}",
            f"--state-dir={self.state}",
            f"--registry-listen={HOST}:{self.registry}",
            f"--peer-listen={HOST}:{self.peer}",
            f"--status-listen={HOST}:{self.status}",
        ]
        if seed is not None:
            options.append(f"--seed={HOST}:{seed.peer}")
        self.process = Process([str(PROGRAM), "run", *options, *flags], log=self.log)

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()

    def get(self, port: int, path: str) -> tuple[int, bytes]:
        """Return the response's status and body. The status is 0 if the server does not respond."""
        with closing(http.client.HTTPConnection(HOST, port, timeout=30)) as connection:
            try:
                connection.request("GET", path)
                response = connection.getresponse()
                return response.status, response.read()
            except OSError:
                return 0, b""
