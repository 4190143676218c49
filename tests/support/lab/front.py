"""An HTTP server in front of the lab's registry that delays, limits or replaces responses."""

import http.client
import socket
import sys
import threading
import time
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

from lab.registry import REGISTRY_PORT
from lab.tokens import TOKEN_PORT

WEB_PAGE = "web page"
"""A rule's result that stands for a maintenance page with status 200."""

NOTICE = (200, {"Content-Type": "text/plain; charset=utf-8"})
"""A rule's result that stands for such a page in plain text."""

_PAGE = b"<html><body>We will be back soon.</body></html>"


@dataclass(frozen=True)
class Request:
    client: str
    method: str
    path: str
    headers: http.client.HTTPMessage = field(compare=False)
    query: str = field(default="", compare=False)

    certificate: bytes | None = field(default=None, compare=False)
    """The client's, if it has presented one."""

    @property
    def is_manifest(self):
        return "/manifests/" in self.path


def delay(seconds):
    return lambda _request: time.sleep(seconds)


def once_a_second():
    """Return a predicate that holds for at most one request of each client in a second."""
    next_at = {}

    def is_due(request):
        if (now := time.monotonic()) < next_at.get(request.client, 0):
            return False
        next_at[request.client] = now + 1
        return True

    return is_due


def rate_limit():
    is_due = once_a_second()
    return lambda request: 429 if request.is_manifest and not is_due(request) else None


class Front(ThreadingHTTPServer):
    """Forwards requests to the registry. It also works as an HTTP proxy for any host."""

    block_on_close = False

    def __init__(self, registry, tls=None, *, upstream_port=REGISTRY_PORT):
        super().__init__(("", 0), _Handler, bind_and_activate=False)
        self.socket.close()
        self.namespace, self.tls = registry.namespace, tls
        self.socket = self.namespace.listen(0)
        self.port = self.socket.getsockname()[1]
        self.url = f"{'https' if tls else 'http'}://{self.namespace.address}:{self.port}"
        self.requests = []
        self.rule = lambda _request: None
        """Returns a status, `(status, headers[, body])`, `WEB_PAGE`, or None to forward the request."""
        self.omitted_header = ""
        self.api_root = "/v2/"
        self.upstream_port = upstream_port
        self.tokens = (
            Front(registry, tls, upstream_port=TOKEN_PORT) if tls and upstream_port != TOKEN_PORT else None
        )
        """Stands in for the token service, because containerd does not go from HTTPS to plain HTTP."""
        self.namespace.run("iptables", "-A", "INPUT", "-p", "tcp", "--dport", str(self.port), "-j", "ACCEPT")
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self):
        """Refuse further connections."""
        self.shutdown()
        self.server_close()
        if self.tokens:
            self.tokens.close()

    @contextmanager
    def intercepting(self, rule):
        """Apply `rule` to the new connections that other namespaces make to the registry's own port."""
        redirect = f"PREROUTING -p tcp --dport {REGISTRY_PORT} -j REDIRECT --to-ports {self.port}".split()
        self.rule = rule
        self.namespace.run("iptables", "-t", "nat", "-I", *redirect)
        try:
            yield
        finally:
            self.namespace.run("iptables", "-t", "nat", "-D", *redirect)
            self.rule = lambda _request: None

    def finish_request(self, request, client_address):
        request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self.tls.wrap_socket(request, server_side=True) if self.tls else request as connection:
            super().finish_request(connection, client_address)

    def handle_error(self, request, client_address):
        if not isinstance(sys.exception(), OSError | http.client.HTTPException):
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        _, _, path, query, _ = urlsplit(self.path)
        certificate = self.connection.getpeercert(binary_form=True) if self.server.tls else None
        request = Request(self.client_address[0], self.command, path, self.headers, query, certificate)
        self.server.requests.append(request)
        if (verdict := self.server.rule(request)) is None:
            is_for_token = self.server.upstream_port == TOKEN_PORT
            self._forward(self.path if is_for_token else path.replace(self.server.api_root, "/v2/", 1))
            return
        self._respond(*(verdict if isinstance(verdict, tuple) else (verdict, {})))

    do_HEAD = do_GET  # noqa: N815

    def do_POST(self):
        """Make containerd request its token with `GET`."""
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self._respond(405, {})

    def _respond(self, status, headers, body=_PAGE):
        self.send_response(200 if status == WEB_PAGE else status)
        for name, value in ({"Content-Type": "text/html"} | headers).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def _forward(self, path):
        namespace = self.server.namespace
        with closing(namespace.http(namespace.address, self.server.upstream_port)) as upstream:
            # Distribution sends an `Accept` header for each media type.
            headers = {name: ", ".join(self.headers.get_all(name)) for name in self.headers}
            upstream.request(self.command, path, headers=headers)
            response = upstream.getresponse()
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                if name != self.server.omitted_header:
                    self.send_header(name, self._with_own_realm(value))
            self.end_headers()
            while chunk := response.read(65_536):
                self.wfile.write(chunk)

    def _with_own_realm(self, value):
        realm, tokens = f"http://{self.server.namespace.address}:{TOKEN_PORT}", self.server.tokens
        return value.replace(realm, tokens.url) if tokens else value

    def log_message(self, *_):
        pass
