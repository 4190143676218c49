"""Lets httpcore download a blob through a `TlsChannel`.

trio's TLS returns one record of 16 KiB at a time, and httpcore's work for each would limit a download to
some tens of megabytes a second.
"""

import ssl
from collections.abc import Iterable

import httpcore
import trio

from spegel_gossip.net.channel import BATCH, TlsChannel


class BulkBackend(httpcore.AsyncNetworkBackend):
    """Connects as `backend` does. It cannot put TLS inside TLS, as an HTTPS proxy would need."""

    def __init__(self, backend: httpcore.AsyncNetworkBackend) -> None:
        self._backend = backend

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,  # noqa: ASYNC109 - httpcore's signature
        local_address: str | None = None,
        socket_options: Iterable[httpcore.SOCKET_OPTION] | None = None,
    ) -> httpcore.AsyncNetworkStream:
        return _BulkStream(
            await self._backend.connect_tcp(host, port, timeout, local_address, socket_options)
        )


class _BulkStream(httpcore.AsyncNetworkStream):
    """The caller applies its own timeouts."""

    def __init__(self, plain: httpcore.AsyncNetworkStream) -> None:
        self._plain = plain
        self._tls: TlsChannel | None = None

    async def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,  # noqa: ARG002, ASYNC109
    ) -> httpcore.AsyncNetworkStream:
        sock: trio.socket.SocketType = self._plain.get_extra_info("socket")
        try:
            self._tls = await TlsChannel.connect(sock, ssl_context, server_hostname)
        except OSError as exc:
            raise httpcore.ConnectError(exc) from exc
        return self

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ARG002, ASYNC109
        """Return more than `max_bytes` if more has arrived. httpcore's parser takes any amount."""
        try:
            return await (self._plain.read(BATCH) if self._tls is None else self._tls.recv(BATCH))
        except OSError as exc:
            raise httpcore.ReadError(exc) from exc

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ARG002, ASYNC109
        try:
            await (self._plain.write(buffer) if self._tls is None else self._tls.send_all(buffer))
        except OSError as exc:
            raise httpcore.WriteError(exc) from exc

    async def aclose(self) -> None:
        await self._plain.aclose()

    def get_extra_info(self, info: str) -> object:
        return self._plain.get_extra_info(info)
