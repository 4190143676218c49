"""docker-registry in its own network namespace, with request accounting from its access log."""

import http.client
import re
import shutil
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from lab.images import Artifact
from lab.network import Namespace
from lab.process import Process, wait_until
from lab.pushing import push
from lab.tokens import BASIC, LOGIN, TOKEN_PORT, TokenService

REGISTRY_PORT = 5000

HOST = "registry.lab"
"""The registry's name in image references. Only a `StockRegistry` is found without a hosts.toml."""

_LINE = re.compile(
    r'^(?P<client>[\da-f.:]+) - - \[[^]]*\] "(?P<method>[A-Z]+) (?P<path>\S+) HTTP/[\d.]+" '
    r'(?P<status>\d+) (?P<size>\d+) "[^"]*" "(?P<agent>[^"]*)"$',
    re.MULTILINE,
)

_CONFIG = """\
version: 0.1
log: {{level: warn, accesslog: {{disabled: false}}}}
storage:
  filesystem: {{rootdirectory: {storage}}}
  maintenance: {{uploadpurging: {{enabled: false}}}}
http:
  addr: '{address}:{port}'
  secret: lab
  relativeurls: true
"""

USER, PASSWORD = LOGIN

HTPASSWD = f"{USER}:$2b$04$abcdefghijklmnopqrstuuBma4em9AU5Wse0h3BzRWqUYtwFfWqNy\n"
_AUTH = "auth: {{htpasswd: {{realm: lab, path: {path}}}}}\n"


@dataclass(frozen=True)
class Request:
    """One line of the access log; `size` is the body bytes that went out."""

    client: str
    method: str
    path: str
    status: int
    size: int
    agent: str

    @property
    def is_blob(self) -> bool:
        """Whether this is a GET for a blob. A redirected one counts once, at the host that serves it."""
        return self.method == "GET" and "/blobs/" in self.path and self.status != 307

    @property
    def is_manifest(self) -> bool:
        """Whether this is a GET or HEAD for a manifest."""
        return "/manifests/" in self.path and self.method in {"GET", "HEAD"}

    @property
    def is_probe(self) -> bool:
        return self.agent.endswith("(probe)")


def parse_access_log(text: str) -> list[Request]:
    """The requests in an access log of docker-registry (Apache's combined format), other lines skipped."""
    return [
        Request(
            client=found["client"],
            method=found["method"],
            path=found["path"].partition("?")[0],
            status=int(found["status"]),
            size=int(found["size"]),
            agent=found["agent"],
        )
        for found in _LINE.finditer(text)
    ]


def authorize(connection, authorization: str) -> None:
    """Add the header to every request on the connection."""
    end_headers = connection.endheaders

    def with_authorization(*arguments, **options):
        connection.putheader("Authorization", authorization)
        end_headers(*arguments, **options)

    connection.endheaders = with_authorization


class Registry:
    """A lab's upstream registry. It starts empty and keeps its content across restarts."""

    port = REGISTRY_PORT
    open_ports: Sequence[int] = (REGISTRY_PORT, TOKEN_PORT)

    def __init__(self, namespace: Namespace, directory: Path) -> None:
        self.namespace = namespace
        self.url = f"http://{namespace.address}:{REGISTRY_PORT}"
        self.log = directory / "registry.log"
        self._config = directory / "registry.yml"
        self._storage = directory / "registry"
        self._process: Process | None = None
        self._is_private = False
        self._tokens: TokenService | None = None
        self._counted_from = 0

    def start(self, *, is_private: bool = False, tokens: TokenService | None = None) -> None:
        """Start the registry and wait until it responds, unless it already runs with these settings.

        With `is_private` it requires `USER` and `PASSWORD`; with `tokens`, bearer tokens from that service.
        """
        if self._process is not None and (self._is_private, self._tokens) == (is_private, tokens):
            return
        self.stop()
        self._is_private, self._tokens = is_private, tokens
        text = self._settings()
        if is_private:
            passwords = self._config.with_name("registry.htpasswd")
            passwords.write_text(HTPASSWD)
            text += _AUTH.format(path=passwords)
        if tokens is not None:
            text += tokens.registry_config
        self._config.write_text(text)
        argv = self.namespace.argv("docker-registry", "serve", str(self._config))
        self._process = process = Process(argv, log=self.log, environment={"OTEL_TRACES_EXPORTER": "none"})
        wait_until(
            self.is_answering,
            what="docker-registry to answer",
            logs=[self.log],
            still_possible=process.is_running,
        )

    def stop(self) -> None:
        """Kill the registry, so that connections are refused."""
        if self._process is not None:
            self._process.kill()
            self._process = None

    def close(self) -> None:
        """Stop the registry for good."""
        self.stop()

    def _settings(self) -> str:
        return _CONFIG.format(storage=self._storage, address=self.namespace.host, port=self.port)

    def _connect(self, timeout: float) -> http.client.HTTPConnection:
        return self.namespace.http(self.namespace.address, self.port, timeout=timeout)

    def is_answering(self) -> bool:
        """Return whether the registry responds. An authentication challenge counts as a response."""
        try:
            with closing(self._connect(timeout=1.0)) as connection:
                connection.request("GET", "/v2/")
                return connection.getresponse().status in {200, 401}
        except OSError:
            return False

    def push(self, artifact: Artifact, repository: str, tag: str | None = "latest") -> str:
        """Push an artifact and return a reference to it, by tag, or by digest when `tag` is None."""
        with closing(self._connect(timeout=120.0)) as connection:
            if self._is_private or self._tokens is not None:
                authorization = BASIC if self._tokens is None else self._tokens.push_authorization(repository)
                authorize(connection, authorization)
            push(connection, artifact, repository, tag)
        return f"{HOST}/{repository}" + (f"@{artifact.root.digest}" if tag is None else f":{tag}")

    def delete_tag(self, repository: str, tag: str) -> None:
        """Remove a tag and keep its manifest."""
        shutil.rmtree(self._storage / f"docker/registry/v2/repositories/{repository}/_manifests/tags/{tag}")

    def unlink(self, repository: str, digest: str) -> None:
        """Remove a blob or manifest from one repository, although its manifests still list it."""
        for links in ("_layers", "_manifests/revisions"):
            folder = f"docker/registry/v2/repositories/{repository}/{links}/{digest.replace(':', '/')}"
            shutil.rmtree(self._storage / folder, ignore_errors=True)

    def blob_path(self, digest: str) -> Path:
        encoded = digest.partition(":")[2]
        return self._storage / f"docker/registry/v2/blobs/sha256/{encoded[:2]}/{encoded}/data"

    def requests(self, *, client: str | None = None) -> Sequence[Request]:
        """Return the requests since the last `forget`, except pushes, optionally for one client address."""
        with self.log.open("rb") as log:
            log.seek(self._counted_from)
            seen = parse_access_log(log.read().decode(errors="replace"))
        ours = {self.namespace.address}
        return [one for one in seen if one.client not in ours and client in {None, one.client}]

    def blob_bytes(self, artifact: Artifact | None = None) -> int:
        """Return the blob bytes sent since the last `forget`, optionally for one artifact.

        A request is logged only when it ends, so the bytes of an interrupted pull may be counted late.
        """
        counted = [one for one in self.requests() if one.is_blob]
        if artifact is not None:
            counted = [one for one in counted if one.path.rpartition("/")[2] in artifact.digests]
        return sum(one.size for one in counted)

    def counted_pulls(self, image: Artifact) -> int:
        """Return the downloads of one platform's manifest since the last `forget`, as Docker Hub counts."""
        path = f"/manifests/{image.root.digest}"
        return sum(
            (one.method, one.status) == ("GET", 200) for one in self.requests() if one.path.endswith(path)
        )

    def sending_to(self) -> dict[str, int]:
        """Return the bytes in the registry's send queues, by client address."""
        listed = self.namespace.run("ss", "-Htn", "state", "established", "sport", "=", f":{REGISTRY_PORT}")
        waiting: dict[str, int] = {}
        for line in listed.splitlines():
            _, unsent, _, peer = line.split()[:4]
            address = peer.rpartition(":")[0].removeprefix("[::ffff:").removesuffix("]")
            if int(unsent):
                waiting[address] = waiting.get(address, 0) + int(unsent)
        return waiting

    def forget(self) -> None:
        """Reset the request accounting."""
        self._counted_from = self.log.stat().st_size
