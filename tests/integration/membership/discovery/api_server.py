"""A minimal Kubernetes API server that sends scripted responses over real HTTP."""

import json
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

Answer = Callable[["Handler"], None]

NOW = datetime(2020, 1, 1, tzinfo=UTC)
"""The server's clock, which differs from that of its clients."""


def slice_of(name: str, *addresses: str, version: int = 1, kind: str = "IPv4") -> dict[str, Any]:
    """Build an EndpointSlice with both ready and unready endpoints."""
    return {
        "metadata": {"name": name, "resourceVersion": str(version)},
        "addressType": kind,
        "endpoints": [
            {"addresses": [address], "conditions": {"ready": number % 2 == 0}}
            for number, address in enumerate(addresses)
        ],
    }


def node(name: str, *taints: dict[str, str], age: float = 0) -> dict[str, Any]:
    created = f"{NOW - timedelta(seconds=age):%Y-%m-%dT%H:%M:%SZ}"
    metadata = {"name": name, "resourceVersion": "1", "creationTimestamp": created}
    return {"metadata": metadata, "spec": {"taints": taints} if taints else {}}


def node_list(*nodes: dict[str, Any], more: str = "") -> Answer:
    return body({"metadata": {"resourceVersion": "3", "continue": more}, "items": nodes})


def listing(*slices: dict[str, Any], version: int = 1) -> Answer:
    """Respond with an EndpointSliceList."""
    return body(
        {
            "kind": "EndpointSliceList",
            "apiVersion": "discovery.k8s.io/v1",
            "metadata": {"resourceVersion": str(version)},
            "items": list(slices),
        }
    )


def body(document: object, status: int = 200) -> Answer:
    """Respond with a JSON document."""
    return raw(json.dumps(document).encode(), status)


def raw(content: bytes, status: int = 200) -> Answer:
    """Respond with raw bytes."""

    def answer(handler: Handler) -> None:
        handler.send_response(status)
        handler.send_header("Content-Type", "application/json")
        handler.send_header("Content-Length", str(len(content)))
        handler.end_headers()
        handler.wfile.write(content)

    return answer


def changes(*events: tuple[str, dict[str, Any]], then: Answer | None = None) -> Answer:
    """Respond with these watch events, then end the watch or continue with `then`."""

    def answer(handler: Handler) -> None:
        handler.send_response(200)
        handler.send_header("Transfer-Encoding", "chunked")
        handler.end_headers()
        for kind, item in events:
            line = json.dumps({"type": kind, "object": item}).encode() + b"\n"
            handler.wfile.write(b"%x\r\n%s\r\n" % (len(line), line))
            handler.wfile.flush()
        if then is not None:
            then(handler)
        handler.wfile.write(b"0\r\n\r\n")

    return answer


def hang(handler: Handler) -> None:
    """Send nothing until the test ends, as if a network policy dropped the packets."""
    handler.api.over.wait(30)


class ApiServer(ThreadingHTTPServer):
    """Serves requests from scripts. The last entry of each script repeats."""

    daemon_threads = True
    block_on_close = False

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.lists: Sequence[Answer] = [listing()]
        self.node_lists: Sequence[Answer] = [node_list()]
        self.watches: Sequence[Answer] = [hang]
        self.asked: list[tuple[str, dict[str, list[str]]]] = []
        self.clients: set[tuple[str, int]] = set()
        self.patches: list[Any] = []
        self.over = threading.Event()
        self._lock = threading.Lock()
        self._counts = {"lists": 0, "node_lists": 0, "watches": 0}

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print a failure's traceback, unless a client has merely left, as each does when its test ends."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

    def next(self, kind: str) -> Answer:
        """Return the next scripted response for this kind of request."""
        script = getattr(self, kind)
        with self._lock:
            number = self._counts[kind]
            self._counts[kind] += 1
        return script[min(number, len(script) - 1)]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    @property
    def api(self) -> ApiServer:
        assert isinstance(self.server, ApiServer)
        return self.server

    def do_GET(self) -> None:
        parts = urlsplit(self.path)
        query = parse_qs(parts.query)
        self.api.asked.append((parts.path, query))
        self.api.clients.add(self.client_address)
        kind = "node_lists" if parts.path == "/api/v1/nodes" else "lists"
        self.api.next("watches" if "watch" in query else kind)(self)

    def do_PATCH(self) -> None:
        self.api.patches.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.do_GET()

    def date_time_string(self, timestamp: float | None = None) -> str:
        return super().date_time_string(timestamp or NOW.timestamp())

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - named by the base class
        """Suppress the access log."""


@contextmanager
def running(server: ApiServer) -> Iterator[ApiServer]:
    """Run the server for the duration of the block."""
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield server
    finally:
        server.over.set()
        server.shutdown()
        thread.join()
        server.server_close()
