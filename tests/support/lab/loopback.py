"""docker-registry on loopback, for tests that need a real registry but no network namespaces."""

import http.client
import os
import socket
from contextlib import closing
from pathlib import Path

from lab.images import Artifact
from lab.ports import free_port
from lab.process import Process, wait_until
from lab.pushing import push
from lab.registry import Request, parse_access_log

_CONFIG = """\
version: 0.1
log: {{level: warn, accesslog: {{disabled: false}}}}
storage: {{filesystem: {{rootdirectory: {storage}}}, maintenance: {{uploadpurging: {{enabled: false}}}}}}
http: {{addr: '127.0.0.1:{port}', secret: lab, relativeurls: true{tls}}}
{more}
"""


class LoopbackRegistry:
    """An empty registry; as a context manager, it stops on exit.

    Args:
        directory: holds the configuration, storage and log
        more: additional configuration lines
        certificate: a certificate file, which enables TLS
        key: the certificate's private key file
    """

    def __init__(
        self, directory: Path, *, more: str = "", certificate: Path | None = None, key: Path | None = None
    ) -> None:
        self._is_secured = certificate is not None
        tls = f", tls: {{certificate: '{certificate}', key: '{key}'}}" if self._is_secured else ""
        self.port = free_port()
        self.host = f"127.0.0.1:{self.port}"
        self.log = directory / "registry.log"
        config = directory / "registry.yml"
        config.write_text(_CONFIG.format(storage=directory / "storage", port=self.port, more=more, tls=tls))
        environment = {"OTEL_TRACES_EXPORTER": "none", "PATH": os.environ["PATH"]}
        self._process = Process(
            ["docker-registry", "serve", str(config)], log=self.log, environment=environment
        )
        wait_until(
            self._is_answering,
            what="docker-registry to answer",
            logs=[self.log],
            still_possible=self._process.is_running,
        )

    def __enter__(self) -> LoopbackRegistry:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()

    def push(self, artifact: Artifact, repository: str, tag: str) -> str:
        """Push an artifact with plain requests, and return a reference to it."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            push(connection, artifact, repository, tag)
        return f"{self.host}/{repository}:{tag}"

    def requests(self) -> list[Request]:
        """Return the requests logged so far."""
        return parse_access_log(self.log.read_text(errors="replace"))

    def _is_answering(self) -> bool:
        if self._is_secured:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=1)) as connection:
            try:
                connection.request("GET", "/v2/")
                return connection.getresponse().status in {200, 401}
            except OSError:
                return False
