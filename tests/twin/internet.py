"""The servers that a node reaches: a story's hosts, a name server and a proxy.

They listen inside each node's network namespace, so a listener tells which node has sent a request.
"""

import socket
import ssl
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace
from urllib.parse import urlsplit

import dns.message
import dns.rrset

from twin.places import PROXY_ADDRESS, PROXY_PORT
from twin.registry import CLOSED, Request, Response
from twin.wording import status_line

PROXY_TIMEOUT = 5.0
_TLS_HANDSHAKE = b"\x16"


class Internet:
    def __init__(self, namespaces, stack):
        """`namespaces` has each node's namespace by the node's name."""
        self.registry = None
        self.tls = {}
        """The TLS context of each role."""

        self.broken = {node: {} for node in namespaces}
        """For each node, the network fault of each role that has one."""

        self._namespaces = namespaces
        for node, namespace in namespaces.items():
            resolver = stack.enter_context(_closing(namespace.datagram_socket()))
            resolver.bind(("127.0.0.1", 53))
            _spawn(self._resolve, node, resolver)
            stack.enter_context(_serving(namespace, PROXY_ADDRESS, PROXY_PORT, partial(self._proxy, node)))

    @contextmanager
    def serving(self, host):
        with ExitStack() as stack:
            for node, namespace in self._namespaces.items():
                for port in host.ports:
                    handle = partial(self._connection, node, host)
                    stack.enter_context(_serving(namespace, host.address, port, handle))
            yield

    def _host(self, name):
        hosts = self.registry.hosts.values() if self.registry else ()
        return next((host for host in hosts if host.name == name), None)

    def _resolve(self, node, server):
        while (received := server.recvfrom(512))[0]:
            query = dns.message.from_wire(received[0])
            question, response = query.question[0], dns.message.make_response(query)
            host = self._host(question.name.to_text(omit_final_dot=True))
            fault = self.broken[node].get(host.role) if host else "no such host"
            response.flags |= dns.flags.RA
            if fault == "no such host":
                response.set_rcode(dns.rcode.NXDOMAIN)
            elif question.rdtype == (kind := dns.rdatatype.AAAA if ":" in host.address else dns.rdatatype.A):
                response.answer.append(dns.rrset.from_text(question.name, 0, "IN", kind, host.address))
            if fault != "DNS timeout":
                server.sendto(response.to_wire(), received[1])

    def _proxy(self, node, connection):
        line = connection.recv(4096, socket.MSG_PEEK).decode("latin-1").split()
        if not line:
            return
        is_tunnel = line[0] == "CONNECT"
        target = urlsplit(f"//{line[1]}" if is_tunnel else line[1])
        host = self._host(target.hostname)
        fault = self.broken[node].get(host.role) if host else "no such host"
        if is_tunnel or fault:
            connection.recv(4096)
        if fault:
            time.sleep(PROXY_TIMEOUT if fault in {"dropped", "DNS timeout"} else 0)
            connection.sendall(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            return
        if is_tunnel:
            connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        self._connection(node, host, connection, is_proxied=True)

    def _connection(self, node, host, connection, *, is_proxied=False):
        registry, role = self.registry, host.role
        is_at_old_address = registry.hosts[role] != host and role in registry.old_addresses
        if (registry.old_addresses if is_at_old_address else self.broken[node]).get(role) == "no backend":
            return
        speaks = registry.story.speaks if role == "registry" else "TLS"
        if role == "token" and registry.story.has_local_token_service:
            speaks = "HTTP"
        is_tls = connection.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE
        if is_tls and speaks == "HTTP":
            connection.recv(65_536)
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
            return

        def respond(method, target, headers, body):
            has = {
                "header": "x-team" in headers,
                "address": is_proxied,
                "certificate": is_tls and connection.getpeercert(),
            }
            marks, scheme = frozenset(filter(has.get, has)), "https" if is_tls else "http"
            request = Request(node, role, scheme, method, target, headers, body, is_at_old_address, marks)
            if is_tls or speaks != "TLS":
                return registry.respond(request)
            registry.record(request)
            return Response(400)

        if is_tls:
            time.sleep(2 * registry.story.latency)  # the handshakes of TCP and TLS
            connection = self.tls[role].wrap_socket(connection, server_side=True)
        with connection:
            _Handler(connection, ("", 0), SimpleNamespace(respond=respond, style=registry.story.status_line))


def server_context(files, *, clients_authority=None):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if clients_authority:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.load_verify_locations(clients_authority)
    context.load_cert_chain(files.certificate, files.key)
    return context


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        headers = {name.lower(): value for name, value in self.headers.items()}
        response = self.server.respond(self.command, self.path, headers, body)
        if response is CLOSED:
            self.close_connection = True
            return
        self.wfile.write(f"HTTP/1.1 {status_line(self.server.style, response.status)}\r\n".encode())
        framing = {"Content-Length": len(response.body)} if response.has_length else {"Connection": "close"}
        for name, value in (response.headers | framing).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else response.body)

    do_HEAD = do_POST = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


@contextmanager
def _serving(namespace, address, port, handle):
    def serve(connection):
        with connection:
            handle(connection)

    def accept():
        while True:
            _spawn(serve, listener.accept()[0])

    with namespace.entered():
        listener = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    with _closing(listener):
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        listener.bind((address, port))
        listener.listen(128)
        _spawn(accept)
        yield


_IP_FREEBIND = 15


@contextmanager
def _closing(server):
    with server:
        try:
            yield server
        finally:
            with suppress(OSError):
                server.shutdown(socket.SHUT_RDWR)  # wakes the thread that waits on it


def _spawn(function, *arguments):
    def run():
        with suppress(OSError):
            function(*arguments)

    threading.Thread(target=run, daemon=True).start()
