"""One connection: reads heads and bodies, and writes the answers that handlers give.

A request costs no task, no cancel scope and no timer of its own. What its answer has in memory leaves
by one system call; for anything larger the handler gets the socket.
"""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, suppress
from email.utils import formatdate
from functools import lru_cache
from typing import Final

import trio

from spegel_gossip.net.http.head import (
    MAX_HEAD_BYTES,
    NO_HEADERS,
    BadRequestError,
    Request,
    parse_head_untrusted,
    render_head,
    render_refusal,
)
from spegel_gossip.net.http.places import Place, Presence

GONE: Final = frozenset(
    {
        errno.EBADF,  # closed by another task of ours: trio gives a closed socket the descriptor -1
        errno.ECONNABORTED,
        errno.ECONNRESET,
        errno.EHOSTUNREACH,
        errno.ENETUNREACH,
        errno.ENOTCONN,
        errno.EPIPE,
        errno.ETIMEDOUT,
    }
)
"""What a socket answers when the other end is no longer there."""

BODY_TIMEOUT: Final = 30.0
"""Seconds for a request's body."""

SEND_TIMEOUT: Final = 20.0
"""Seconds for which a client may take nothing of its answer."""

FAREWELL_TIMEOUT: Final = 1.0
"""Seconds to wait for the other side's FIN after ours; a client that is done sends it at once."""

FAREWELL_BYTES: Final = 32 << 20
"""Unread input thrown away meanwhile: twice the largest body that may be under way."""

_LAST_CHUNK: Final = b"\r\n0\r\n\r\n"
_READ_BYTES: Final = 16 << 10
_BODY_READ_BYTES: Final = 256 << 10


class Connection:
    """A client's connection, for the task that serves it."""

    def __init__(
        self,
        sock: trio.socket.SocketType,
        peer: object,
        place: Place,
        presence: Presence,
        is_stopping: Callable[[], bool],
    ) -> None:
        """Take an open socket.

        Args:
            sock: the client's
            peer: its address, as the kernel says it
            place: where it is noted that the client is waited for
            presence: ends searches for a client that left
            is_stopping: whether the answer under way is the last one here
        """
        self.socket = sock
        self.peer = peer
        self.place = place
        self.presence = presence
        self.is_stopping = is_stopping
        self.fd = sock.fileno()
        self._unread = b""

    async def serve(self, handler: Handler) -> None:
        """Have request after request answered, until one side has enough.

        Raises:
            BadRequestError: something came that is no request; it was told so.
            OSError, BrokenResourceError: the client went away.
        """
        while True:
            self.place.begin_silence()
            try:
                head = await self._read_head()
                if head is None:
                    return
                request = parse_head_untrusted(head)
            except BadRequestError as exc:
                self.place.end_silence()
                await self.send(render_refusal(exc.status, str(exc)))
                raise
            self.place.end_silence()
            exchange = Exchange(self, request)
            await handler(exchange)
            if exchange.is_chunked and exchange.is_complete:
                await self.send(_LAST_CHUNK)
            # Where the server began to stop during the answer, its head could not say that it is the last.
            if not exchange.is_complete or exchange.is_last or self.is_stopping():
                return

    async def send(self, data: bytes) -> None:
        """Send all of it.

        Raises:
            OSError, BrokenResourceError: the client went away, or takes nothing for too long.
        """
        rest = memoryview(data)
        while True:
            with suppress(BlockingIOError):
                rest = rest[os.write(self.fd, rest) :]
            if not rest:
                return
            try:
                with self.place.stalling(), trio.fail_after(SEND_TIMEOUT):
                    await trio.lowlevel.wait_writable(self.fd)
            except trio.TooSlowError as exc:
                raise trio.BrokenResourceError(f"the client took nothing for {SEND_TIMEOUT:g} s") from exc

    async def read_body(self, length: int) -> bytes:
        """Return so many bytes of what follows the head.

        Raises:
            BadRequestError: they do not come.
        """
        pieces, missing = [self._unread[:length]], length - len(self._unread)
        self._unread = self._unread[length:]
        with trio.move_on_after(BODY_TIMEOUT):
            while missing > 0:
                with self.place.stalling():
                    data = await self._receive(min(missing, _BODY_READ_BYTES))
                if not data:
                    raise BadRequestError(400, "the body ends early")
                pieces.append(data)
                missing -= len(data)
        if missing > 0:
            raise BadRequestError(400, f"the body did not come within {BODY_TIMEOUT:g} s")
        return b"".join(pieces)

    async def _read_head(self) -> bytes | None:
        """Return the next request's head, or None where the client has no more."""
        if self._unread:
            await trio.lowlevel.checkpoint()  # who sends requests ahead must not have the loop for itself
        while True:
            self._unread = self._unread.lstrip(b"\r\n")  # some clients end a body with an empty line
            if (head := self._cut_head()) is not None:
                return head
            if len(self._unread) > MAX_HEAD_BYTES:
                raise BadRequestError(431, f"a head of more than {MAX_HEAD_BYTES} bytes")
            if self._unread and not self._unread[:1].isalpha():
                # TLS, say, whose client waits for a word.
                raise BadRequestError(400, "this is no HTTP request")
            data = await self._receive(_READ_BYTES)
            if not data:
                if self._unread:
                    raise BadRequestError(400, "the head ends early")
                return None
            self._unread += data

    def _cut_head(self) -> bytes | None:
        """Take a whole head off what was read, if there is one."""
        head, end, rest = self._unread.partition(b"\r\n\r\n")
        if not end:
            # Typed by a person, with `printf` and `nc`.
            head, end, rest = self._unread.partition(b"\n\n")
            head = head.replace(b"\n", b"\r\n")
        if not end:
            return None
        self._unread = rest
        return head + b"\r\n\r\n"

    async def _receive(self, count: int) -> bytes:
        while True:
            await trio.lowlevel.wait_readable(self.fd)
            try:
                return os.read(self.fd, count)
            except BlockingIOError:
                continue


async def send_all(sock: trio.socket.SocketType, data: bytes) -> None:
    """Send every byte."""
    rest = memoryview(data)
    while rest:
        rest = rest[await sock.send(rest) :]


def without_delay(sock: trio.socket.SocketType) -> None:
    """Send small messages at once: there is nothing they could be joined with."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


async def close_gently(sock: trio.socket.SocketType) -> None:
    """Close with FIN, never RST; also when cancelled, within `FAREWELL_TIMEOUT`.

    Linux answers RST, and the receiver loses what it had not read yet, when a socket is closed with unread
    input. containerd fails a pull on RST, but resumes it on FIN.
    """
    left = FAREWELL_BYTES
    try:
        sock.shutdown(socket.SHUT_WR)
        with trio.move_on_after(FAREWELL_TIMEOUT, shield=True):
            while left > 0 and (data := await sock.recv(_BODY_READ_BYTES)):
                left -= len(data)
    except OSError:
        pass  # the other side closed first, or harder
    finally:
        sock.close()


class Exchange:
    """One request and its answer: either `answer`, or `start`, the bytes, and `finish`."""

    __slots__ = (
        "_connection",
        "_has_unread_body",
        "_promised",
        "is_answered",
        "is_chunked",
        "is_complete",
        "is_last",
        "request",
    )

    def __init__(self, connection: Connection, request: Request) -> None:
        self.request = request
        self.is_answered = False
        """Whether the head of an answer has gone out."""

        self.is_complete = False
        """Whether its last byte has."""

        self.is_last = not request.keeps_alive
        """Whether the connection is to end with this answer; set it before."""

        self.is_chunked = False
        """Set before `start` to send a non-empty body as a single chunk, without Content-Length."""

        self._connection = connection
        self._has_unread_body = request.content_length != 0
        self._promised = 0

    @property
    def peer(self) -> object:
        """The client's address, as the kernel says it."""
        return self._connection.peer

    @property
    def place(self) -> Place:
        """The connection's place: whoever sends a body says there when the client takes nothing."""
        return self._connection.place

    def while_client_waits(self) -> AbstractContextManager[trio.CancelScope]:
        """Cancel the work inside when the client leaves. Then nobody is owed an answer."""
        return self._connection.presence.needed(self._connection.fd)

    async def read_body(self, limit: int) -> bytes:
        """Return the request's body.

        Raises:
            BadRequestError: it is larger than `limit`, in chunks, or does not come.
        """
        length = self.request.content_length
        if length is None:
            raise BadRequestError(411, "a body wants its length in the head")
        if length == 0:
            return b""
        if length > limit:
            raise BadRequestError(413, f"a body of more than {limit} bytes")
        if "100-continue" in self.request.headers.get("expect", "").lower():
            await self._connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        body = await self._connection.read_body(length)
        self._has_unread_body = False
        return body

    async def answer(
        self, status: int, headers: Mapping[str, str] = NO_HEADERS, body: bytes = b"", *, reason: str = ""
    ) -> None:
        """Send a whole answer.

        Args:
            status: the HTTP status
            headers: with Content-Length only where a HEAD is answered, and the body is not at hand
            body: not sent for HEAD, but its length is
            reason: replaces the standard reason phrase
        """
        head = self._head(status, headers, len(body), reason)
        await self._connection.send(head if self.request.method == "HEAD" else head + body)
        self.is_complete = True

    async def start(
        self, status: int, headers: Mapping[str, str], *, content_length: int, first: bytes = b""
    ) -> trio.socket.SocketType:
        """Send the head of an answer, and return the socket for the body.

        The caller writes the rest of the body itself and then calls `finish`. For HEAD it writes nothing.

        Args:
            status: the HTTP status
            headers: without Content-Length
            content_length: bytes of the body
            first: bytes of the body, to leave together with the head
        """
        head = self._head(status, headers, content_length)
        if self.is_chunked:
            head += b"%x\r\n" % content_length
        self._promised = 0 if self.request.method == "HEAD" else content_length
        await self._connection.send(head + first if self._promised else head)
        return self._connection.socket

    async def pass_on(self, piece: bytes, *, is_end: bool) -> None:
        """Send a piece of an answer that another server put together, head and all."""
        if not self.is_answered:
            self._decide_whether_last()
            self.is_answered = True
            if self.is_last:
                piece = piece.replace(b"\r\n", b"\r\nConnection: close\r\n", 1)
        await self._connection.send(piece)
        self.is_complete = is_end

    def finish(self, *, sent: int) -> None:
        """Say how many bytes of the body went out; after fewer than promised the connection ends with FIN."""
        self.is_complete = sent == self._promised

    def _head(self, status: int, headers: Mapping[str, str], content_length: int, reason: str = "") -> bytes:
        if self.is_answered:
            raise RuntimeError("a request is answered once")
        fields = {"Date": _date(int(time.time())), "Content-Length": str(content_length), **headers}
        if self.is_chunked:
            del fields["Content-Length"]
            fields["Transfer-Encoding"] = "chunked"
        self._decide_whether_last()
        if self.is_last:
            fields["Connection"] = "close"
        head = render_head(status, fields, reason)
        self.is_answered = True
        return head

    def _decide_whether_last(self) -> None:
        # Also where nobody read the request's body: what follows it cannot be told from it.
        self.is_last = self.is_last or self._has_unread_body or self._connection.is_stopping()


Handler = Callable[[Exchange], Awaitable[None]]
"""Answers one request."""


@lru_cache(maxsize=1)
def _date(second: int) -> str:
    return formatdate(second, usegmt=True)
