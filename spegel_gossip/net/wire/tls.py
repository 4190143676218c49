"""Optional mutual TLS between peers, which encrypts blob transfers.

Python cannot enable kernel TLS. Instead, each connection gets a socket pair, and two tasks relay bytes
between one end and the TLS stream. The HTTP server and splice use the other end as a plain socket. This costs
the encryption and a copy through Python, which `benchmarks/serving.py` measures.

Both sides present a certificate from the same CA. Host names are not checked, because every request is
authenticated with the cluster key.
"""

from __future__ import annotations

import errno
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog
import trio

from spegel_gossip.errors import ConfigError
from spegel_gossip.net.http.connection import send_all
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

HANDSHAKE_TIMEOUT: Final = 2.0
"""Timeout in seconds for a TLS handshake. It allows for two round trips and signing on a busy node."""

RELOAD_INTERVAL: Final = 10.0
"""Seconds between checks for renewed certificates."""

CHUNK: Final = 256 << 10
"""Maximum bytes to encrypt or decrypt at once: 16 TLS records, which take about 0.25 ms."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of the PEM certificate, private key and CA certificate."""

    certificate: Path
    key: Path
    authority: Path

    def fingerprint(self) -> tuple[tuple[int, int, int], ...]:
        """Return file metadata that changes whenever one of the files does.

        Raises:
            OSError: a file is missing.
        """
        stats = [path.stat() for path in (self.certificate, self.key, self.authority)]
        return tuple((stat.st_ino, stat.st_size, stat.st_mtime_ns) for stat in stats)


class PeerTls:
    """Wraps peer connections in mutual TLS, and runs the tasks that encrypt and decrypt their traffic."""

    def __init__(self, files: TlsFiles) -> None:
        """Load the certificates.

        Raises:
            ConfigError: a file is unreadable, or the key does not match the certificate.
        """
        self._files = files
        self._server, self._client = _contexts(files)
        self._read = files.fingerprint()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the tasks that serve TLS connections, and reload changed certificates, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                task_status.started()
                await self._reload()
            finally:
                self._nursery = None

    async def accept(self, sock: trio.socket.SocketType) -> trio.socket.SocketType:
        """Take ownership of an incoming connection, do the handshake and return a plaintext socket.

        Raises:
            OSError: the handshake failed or timed out. `sock` is closed.
        """
        return await self._open(sock, self._server, server_side=True)

    async def connect(self, sock: trio.socket.SocketType) -> trio.socket.SocketType:
        """Like `accept`, for an outgoing connection."""
        return await self._open(sock, self._client, server_side=False)

    async def _open(
        self, sock: trio.socket.SocketType, context: ssl.SSLContext, *, server_side: bool
    ) -> trio.socket.SocketType:
        if self._nursery is None:
            sock.close()
            raise OSError("cannot open a TLS connection because this node is shutting down")
        channel = _Channel(sock, context, server_side=server_side)
        is_established = False
        try:
            with trio.move_on_after(HANDSHAKE_TIMEOUT):
                await channel.handshake()
                is_established = True
        except ssl.SSLError as exc:
            raise OSError(f"TLS handshake failed: {exc}") from exc
        finally:
            if not is_established:
                sock.close()
        if not is_established:
            raise TimeoutError(f"TLS handshake timed out after {HANDSHAKE_TIMEOUT:g} s")
        caller_end, relay_end = trio.socket.socketpair()
        for end in (caller_end, relay_end):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, CHUNK)
        self._nursery.start_soon(channel.relay, relay_end)
        return caller_end

    async def _reload(self) -> None:
        problem = ""
        while True:
            await trio.sleep(RELOAD_INTERVAL)
            try:
                found = await run_in_thread(self._files.fingerprint, abandon_on_cancel=True)
                if found == self._read:
                    continue
                self._server, self._client = await run_in_thread(_contexts, self._files)
            except (ConfigError, OSError) as exc:
                if str(exc) != problem:
                    log.warning(
                        "cannot reload the TLS files; keeping the current certificates", problem=str(exc)
                    )
                problem = str(exc)
            else:
                problem = ""
                self._read = found
                log.info("the TLS files changed; new connections use them")


class _Channel:
    """One TLS connection, driven through memory BIOs.

    trio's SSLStream handles one 16 KiB record per loop iteration, which takes five times the CPU.
    """

    def __init__(self, sock: trio.socket.SocketType, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self._sending = trio.Lock()

    async def handshake(self) -> None:
        """Perform the TLS handshake.

        Raises:
            ssl.SSLError: the handshake failed, for example on an untrusted certificate.
            OSError: the connection broke.
        """
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
            except ssl.SSLError:
                await self._flush()  # send the TLS alert
                raise
            else:
                await self._flush()
                return
            data = await self._sock.recv(CHUNK)
            if not data:
                raise ConnectionResetError(errno.ECONNRESET, "connection closed during the TLS handshake")
            self._incoming.write(data)

    async def relay(self, relay_end: trio.socket.SocketType) -> None:
        """Copy data both ways between the TLS connection and the plaintext socket `relay_end`.

        Both sockets are closed once both directions reach EOF, or either direction fails.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._until_broken, self._decrypt, relay_end, nursery.cancel_scope)
                nursery.start_soon(self._until_broken, self._encrypt, relay_end, nursery.cancel_scope)
        finally:
            relay_end.close()
            self._sock.close()

    async def _until_broken(
        self,
        copy: Callable[[trio.socket.SocketType], Awaitable[None]],
        relay_end: trio.socket.SocketType,
        both: trio.CancelScope,
    ) -> None:
        try:
            await copy(relay_end)
        except (OSError, trio.ClosedResourceError):  # a TLS error is an OSError too
            both.cancel()

    async def _decrypt(self, relay_end: trio.socket.SocketType) -> None:
        # The first request may have arrived in the same read as the end of the handshake.
        await self._forward_plaintext(relay_end)
        while data := await self._sock.recv(CHUNK):
            self._incoming.write(data)
            await self._forward_plaintext(relay_end)
        relay_end.shutdown(socket.SHUT_WR)

    async def _forward_plaintext(self, relay_end: trio.socket.SocketType) -> None:
        pieces = []
        with suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            while piece := self._tls.read(CHUNK):
                pieces.append(piece)
        await self._flush()  # reading can produce TLS control messages
        await send_all(relay_end, b"".join(pieces))

    async def _encrypt(self, relay_end: trio.socket.SocketType) -> None:
        while data := await relay_end.recv(CHUNK):
            self._tls.write(data)
            await self._flush()
        # No close_notify is needed: Content-Length reveals any truncation.
        self._sock.shutdown(socket.SHUT_WR)

    async def _flush(self) -> None:
        async with self._sending:
            await send_all(self._sock, self._outgoing.read())


def _contexts(files: TlsFiles) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Load the TLS files, and return the server context and the client context."""
    contexts = []
    for protocol in (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT):
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_cert_chain(files.certificate, files.key)
        except OSError as exc:
            raise ConfigError(
                f"--peer-tls-cert {files.certificate} and --peer-tls-key {files.key} cannot be used "
                f"({exc}): provide a PEM certificate and its private key"
            ) from exc
        try:
            context.load_verify_locations(files.authority)
        except OSError as exc:
            raise ConfigError(
                f"--peer-tls-ca {files.authority} cannot be used ({exc}): provide the CA certificate in PEM "
                "format"
            ) from exc
        contexts.append(context)
    return contexts[0], contexts[1]
