"""Optional mutual TLS between peers, which encrypts blob transfers.

Python cannot enable kernel TLS. Instead, each connection gets a socket pair, and two tasks relay bytes
between one end and the TLS stream. The HTTP server and splice use the other end as a plain socket. This costs
the encryption and a copy through Python.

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
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

import structlog
import trio

from spegel_gossip.errors import ConfigError
from spegel_gossip.net.buffers import MIN_QUEUE, SendQueues
from spegel_gossip.net.http.connection import send_all
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

HANDSHAKE_TIMEOUT: Final = 2.0
"""Timeout in seconds for a TLS handshake. It allows for two round trips and signing on a busy node."""

RELOAD_INTERVAL: Final = 10.0
"""Seconds between checks for renewed certificates."""

CHUNK: Final = 256 << 10
"""Maximum bytes to encrypt or decrypt at once: 16 TLS records, which take about 0.25 ms."""

CHUNK_BUDGET: Final = 4 << 20
"""Bytes in the chunks of all busy connections. The sockets and buffers on a chunk's way hold about five."""

RECORD: Final = 16 << 10
"""The largest TLS record. A memory BIO never shrinks, so it gets one at a time."""

IDLE_AFTER: Final = 1.0
"""Seconds without a chunk after which a connection returns its share of the budget."""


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
        self._chunks = SendQueues(CHUNK_BUDGET, largest=CHUNK)
        self.tcp_sockets: WeakKeyDictionary[trio.socket.SocketType, trio.socket.SocketType] = (
            WeakKeyDictionary()
        )
        """The connection behind each plaintext socket."""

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
        channel = _Channel(sock, context, self._chunks, server_side=server_side)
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
        self.tcp_sockets[caller_end] = sock
        self._nursery.start_soon(channel.relay, relay_end, caller_end)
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

    def __init__(
        self, sock: trio.socket.SocketType, context: ssl.SSLContext, chunks: SendQueues, *, server_side: bool
    ) -> None:
        self._sock, self._chunks = sock, chunks
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self._records: list[bytes] = []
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
            data = await self._sock.recv(RECORD)
            if not data:
                raise ConnectionResetError(errno.ECONNRESET, "connection closed during the TLS handshake")
            self._incoming.write(data)

    async def relay(self, relay_end: trio.socket.SocketType, caller_end: trio.socket.SocketType) -> None:
        """Copy data both ways between the TLS connection and the plaintext socket `relay_end`.

        Both sockets are closed once both directions reach EOF, or either direction fails.
        """
        try:
            async with trio.open_nursery() as nursery:
                decrypt, both = partial(self._decrypt, relay_end), nursery.cancel_scope
                nursery.start_soon(self._copy, self._sock, decrypt, relay_end, relay_end, both)
                nursery.start_soon(self._copy, relay_end, self._encrypt, self._sock, caller_end, both)
        finally:
            relay_end.close()
            self._sock.close()

    async def _copy(
        self,
        source: trio.socket.SocketType,
        forward: Callable[[bytes], Awaitable[None]],
        target: trio.socket.SocketType,
        sending_end: trio.socket.SocketType,
        both: trio.CancelScope,
    ) -> None:
        """Relay one direction. `sending_end` is the end of the socket pair whose buffer it fills."""
        try:
            await forward(b"")  # the first request may have arrived with the end of the handshake
            while True:
                _set_send_buffer(sending_end, chunk := MIN_QUEUE)
                data: bytes | None = await source.recv(chunk)
                while data:
                    is_full = len(data) >= MIN_QUEUE
                    await forward(data)
                    if is_full and (share := self._chunks.renew(target)) != chunk:
                        _set_send_buffer(sending_end, chunk := share)
                    data = None
                    with trio.move_on_after(IDLE_AFTER):
                        data = await source.recv(chunk)
                if data is not None:
                    break
                self._chunks.release(target)
            # No close_notify is needed: Content-Length reveals any truncation.
            target.shutdown(socket.SHUT_WR)
        except (OSError, trio.ClosedResourceError):  # a TLS error is an OSError too
            both.cancel()
        finally:
            self._chunks.release(target)

    async def _decrypt(self, relay_end: trio.socket.SocketType, data: bytes) -> None:
        plaintext = bytearray()
        for at in range(0, len(data) or 1, RECORD):
            self._incoming.write(data[at : at + RECORD])
            with suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
                while piece := self._tls.read(RECORD):
                    plaintext += piece
        if self._outgoing.pending:  # reading can produce TLS control messages
            await self._flush()
        await send_all(relay_end, plaintext)

    async def _encrypt(self, data: bytes) -> None:
        for at in range(0, len(data), RECORD):
            self._tls.write(data[at : at + RECORD])
            self._records.append(self._outgoing.read())
        await self._flush()

    async def _flush(self) -> None:
        async with self._sending:
            data, self._records = b"".join([*self._records, self._outgoing.read()]), []
            await send_all(self._sock, data)


def _set_send_buffer(sock: trio.socket.SocketType, size: int) -> None:
    with suppress(OSError):  # the caller has closed its end
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, size)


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
