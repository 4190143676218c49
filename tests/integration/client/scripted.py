"""A fake registry that sends scripted responses and records the requests."""

import json
import ssl
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import cast
from urllib.parse import parse_qsl, urlsplit

import h11
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from lab.images import Artifact


@dataclass(frozen=True)
class Request:
    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def path(self) -> str:
        return urlsplit(self.target).path

    @property
    def query(self) -> Sequence[tuple[str, str]]:
        return parse_qsl(urlsplit(self.target).query)


@dataclass(frozen=True)
class Response:
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    cut_after: int | None = None
    """Close the connection after this many body bytes, regardless of Content-Length."""

    pause: float = 0.0
    """Seconds between bytes of the response. With 0, the response is sent at once."""

    delay: float = 0.0
    """Seconds before the first byte of the response."""

    body_delay: float = 0.0
    """Seconds between the headers and the body."""


Script = Callable[[Request], Response]


class ScriptedRegistry:
    """A fake registry on loopback that serves one request per connection until it is cancelled."""

    def __init__(self, script: Script, *, address: str = "127.0.0.1") -> None:
        self.script = script
        self.address = address
        self.requests: list[Request] = []
        self.port = 0

    @property
    def host(self) -> str:
        return f"{self.address}:{self.port}"

    @property
    def url(self) -> str:
        return f"http://{self.host}"

    def requests_for(self, part: str) -> list[Request]:
        return [request for request in self.requests if part in request.target]

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        listeners = await trio.open_tcp_listeners(0, host=self.address)
        self.port = cast("int", listeners[0].socket.getsockname()[1])
        await trio.serve_listeners(
            self._serve, listeners, task_status=cast("trio.TaskStatus[object]", task_status)
        )

    async def _serve(self, stream: trio.SocketStream) -> None:
        async with stream:
            try:
                request = await _read_request(stream)
                if request is None:
                    return
                self.requests.append(request)
                response = self.script(request)
                head, content = _encode(response, request)
                await trio.sleep(response.delay)
                if response.body_delay:
                    await stream.send_all(head)
                    await trio.sleep(response.body_delay)
                else:
                    content = head + content
                for start in range(0, len(content), 1 if response.pause else len(content)):
                    await stream.send_all(content[start : start + 1] if response.pause else content)
                    await trio.sleep(response.pause)
            except trio.BrokenResourceError, h11.RemoteProtocolError:
                return


class TlsRegistry(ScriptedRegistry):
    """A scripted registry behind TLS, with an untrusted certificate for another host name."""

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        listeners = await trio.open_ssl_over_tcp_listeners(0, _tls_context(), host=self.address)
        self.port = cast("int", listeners[0].transport_listener.socket.getsockname()[1])
        await trio.serve_listeners(
            self._serve, listeners, task_status=cast("trio.TaskStatus[object]", task_status)
        )


class SocksProxy:
    """A SOCKS5 proxy (RFC 1928) that connects to one local port, whichever host is requested."""

    def __init__(self, target: int) -> None:
        self._target = target
        self.requests: list[str] = []
        self.port = 0

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.port = cast("int", listeners[0].socket.getsockname()[1])
        await trio.serve_listeners(
            self._serve, listeners, task_status=cast("trio.TaskStatus[object]", task_status)
        )

    async def _serve(self, stream: trio.SocketStream) -> None:
        await stream.receive_some(64)
        await stream.send_all(b"\x05\x00")
        incoming = await stream.receive_some(512)
        # Version, command, reserved, kind of address, its length, the name, two bytes of port.
        self.requests.append(incoming[5:-2].decode())
        async with stream, await trio.open_tcp_stream("127.0.0.1", self._target) as target:
            await stream.send_all(b"\x05\x00\x00\x01\x7f\x00\x00\x01\x00\x50")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_copy, target, stream, nursery.cancel_scope)
                await _copy(stream, target, nursery.cancel_scope)


async def _copy(source: trio.SocketStream, destination: trio.SocketStream, both: trio.CancelScope) -> None:
    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        async for data in source:
            await destination.send_all(data)
    both.cancel()


def _tls_context() -> ssl.SSLContext:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "registry.example.com")])
    now = datetime.now(UTC).replace(tzinfo=None)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now)
        .not_valid_after(now + timedelta(days=1))
        .sign(key, hashes.SHA256())
    )
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    with tempfile.NamedTemporaryFile() as file:
        file.write(secret + certificate.public_bytes(Encoding.PEM))
        file.flush()
        context.load_cert_chain(file.name)
    return context


async def _read_request(stream: trio.SocketStream) -> Request | None:
    connection = h11.Connection(h11.SERVER)
    incoming: h11.Request | None = None
    body = bytearray()
    while True:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            connection.receive_data(await stream.receive_some(65536))
        elif isinstance(event, h11.Request):
            incoming = event
        elif isinstance(event, h11.Data):
            body += event.data
        elif isinstance(event, h11.EndOfMessage) and incoming is not None:
            headers = {name.decode(): value.decode() for name, value in incoming.headers}
            return Request(incoming.method.decode(), incoming.target.decode(), headers, bytes(body))
        else:
            return None


def _encode(response: Response, request: Request) -> tuple[bytes, bytes]:
    headers = {"Content-Length": str(len(response.body)), "Connection": "close", **response.headers}
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    body = b"" if request.method == "HEAD" else response.body[: response.cut_after]
    return f"HTTP/1.1 {response.status} X\r\n{head}\r\n".encode(), body


def error(status: int, code: str = "UNKNOWN", **headers: str) -> Response:
    body = json.dumps({"errors": [{"code": code, "message": code.lower()}]}).encode()
    return Response(status, {name.replace("_", "-"): value for name, value in headers.items()}, body)


def serving(artifact: Artifact, tag: str = "v1") -> Script:
    """A script that serves an artifact, ranges included, under any repository."""
    return partial(_serve_artifact, artifact, tag)


def _serve_artifact(artifact: Artifact, tag: str, request: Request) -> Response:
    *_, kind, reference = request.path.split("/")
    wanted = artifact.root.digest if reference == tag else reference
    for blob in artifact.manifests if kind == "manifests" else artifact.blobs:
        if blob.digest == wanted:
            return part_of(b"".join(blob.chunks()), request, media_type=blob.media_type)
    return error(404, "MANIFEST_UNKNOWN" if kind == "manifests" else "BLOB_UNKNOWN")


def part_of(content: bytes, request: Request, *, media_type: str = "application/octet-stream") -> Response:
    start = (
        int(request.headers["range"].removeprefix("bytes=").rstrip("-")) if "range" in request.headers else 0
    )
    headers = {"Content-Type": media_type}
    if not start:
        return Response(200, headers, content)
    headers["Content-Range"] = f"bytes {start}-{len(content) - 1}/{len(content)}"
    return Response(206, headers, content[start:])
