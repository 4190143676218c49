"""What comes back from a peer, what can go wrong, and the connections that are kept for the next request."""

from __future__ import annotations

import select
from collections.abc import Mapping
from dataclasses import dataclass

import trio

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.net.http.head import BODYLESS, NO_HEADERS, BadAnswerError, parse_answer_head_untrusted
from spegel_gossip.swim.address import Address


class WireError(SpegelGossipError):
    """A conversation with a peer failed; ask another one.

    `peer` is its name, or its address where the name is not known.
    """

    def __init__(self, peer: str, reason: str) -> None:
        self.peer = peer
        self.reason = reason
        super().__init__(f"{peer}: {reason}")


class PeerUnreachableError(WireError):
    """No connection, or no answer in time: skip this peer for a while."""


class PeerNotConnectedError(PeerUnreachableError):
    """None of its addresses takes a connection."""


class PeerRefusedError(WireError):
    """It answered 401 or 403: another key, another cluster, or another member lives there now."""

    def __init__(self, peer: str, reason: str, *, status: int) -> None:
        self.status = status
        super().__init__(peer, reason)


class PeerProtocolError(WireError):
    """It answered, but nonsense."""


IDLE_TIMEOUT = 30.0
"""Seconds a connection is kept; below the server's, so that it is rarely closed under us."""

MAX_IDLE_PER_PEER = 16
MAX_IDLE = 256


class ConnectionPool:
    """Sockets on which a whole answer was read, the least recently used first."""

    def __init__(self) -> None:
        self._idle: dict[trio.socket.SocketType, tuple[Address, float]] = {}

    def take(self, address: Address) -> trio.socket.SocketType | None:
        """Return a connection that still looks open, or None."""
        self._expire()
        for sock in reversed([sock for sock, (to, _) in self._idle.items() if to == address]):
            del self._idle[sock]
            if _is_quiet(sock):
                return sock
            sock.close()
        return None

    def put(self, address: Address, sock: trio.socket.SocketType) -> None:
        """Keep a connection."""
        self._idle[sock] = (address, trio.current_time() + IDLE_TIMEOUT)
        same = [other for other, (to, _) in self._idle.items() if to == address]
        if len(same) > MAX_IDLE_PER_PEER:
            self._close(same[0])
        elif len(self._idle) > MAX_IDLE:
            self._close(next(iter(self._idle)))

    def close(self) -> None:
        """Close everything that is idle."""
        for sock in list(self._idle):
            self._close(sock)

    def _expire(self) -> None:
        now = trio.current_time()
        for sock in [sock for sock, (_, expires_at) in self._idle.items() if expires_at <= now]:
            self._close(sock)

    def _close(self, sock: trio.socket.SocketType) -> None:
        del self._idle[sock]
        sock.close()


def _is_quiet(sock: trio.socket.SocketType) -> bool:
    """Whether nothing came: an idle connection that is readable was closed, or the peer is confused."""
    poll = select.poll()
    poll.register(sock.fileno(), select.POLLIN)
    return not poll.poll(0)


HEAD_READ_BYTES = 16 * 1024
MAX_HEAD_BYTES = 16 * 1024
MAX_BODY_BYTES = 16 * 1024 * 1024
"""The largest small body, either way. A push-pull between 5,000 members stays below 1 MiB."""

_READ_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class PeerAnswer:
    """A whole small answer, its body opened."""

    status: int
    headers: Mapping[str, str]
    """By lower-case name."""

    body: bytes
    sender: str
    """Who answered; authentic when the answer was sealed."""


class PeerResponse:
    """An answer whose head is in and whose body is still to be read, from the socket itself."""

    def __init__(
        self,
        status: int,
        headers: Mapping[str, str],
        rest: bytes,
        content_length: int,
        *,
        sock: trio.socket.SocketType,
        nonce: str,
    ) -> None:
        self.status = status
        self.headers = headers
        self.content_length = content_length
        """What the head says, also in the answer to HEAD."""

        self.head = rest
        """Body bytes that came along with the head; they precede those of the socket."""

        self.socket = sock
        self.nonce = nonce
        """Of the request that this answers."""

        self._release_to: tuple[ConnectionPool, Address] | None = None
        self._is_closed = False

    def release_to(self, pool: ConnectionPool, address: Address) -> None:
        """Say where the connection goes when it is drained."""
        if self.headers.get("connection", "").lower() != "close":
            self._release_to = (pool, address)

    async def aclose(self, *, drained: bool) -> None:
        """End it; a second call does nothing.

        Args:
            drained: the whole body was read, so the connection can be used again
        """
        self.close(drained=drained)
        await trio.lowlevel.cancel_shielded_checkpoint()

    def close(self, *, drained: bool) -> None:
        """Do what `aclose` does, where nothing can be awaited."""
        if self._is_closed:
            return
        self._is_closed = True
        if drained and self._release_to is not None:
            pool, address = self._release_to
            pool.put(address, self.socket)
        else:
            self.socket.close()


async def read_response_head(sock: trio.socket.SocketType, *, peer: str, nonce: str) -> PeerResponse | None:
    """Read up to the end of the response head, and not beyond what came with it.

    Args:
        sock: the connection, on which the request was sent
        peer: whom to name in errors
        nonce: of the request

    Returns:
        None if the connection ended before the first byte.

    Raises:
        PeerProtocolError: what came is no response of ours.
    """
    data, status, headers = await sock.recv(HEAD_READ_BYTES), 0, NO_HEADERS
    if not data:
        return None
    while status < 200:  # before it there may be others, which say that the answer takes a while
        while (end := data.find(b"\r\n\r\n") + 4) < 4:
            if len(data) > MAX_HEAD_BYTES or not data.startswith(b"HTTP/"[: len(data)]):
                raise PeerProtocolError(peer, "no HTTP answer")
            more = await sock.recv(HEAD_READ_BYTES)
            if not more:
                raise PeerProtocolError(peer, "it ended the answer before its head")
            data += more
        try:
            status, headers = parse_answer_head_untrusted(data[:end])
        except BadAnswerError as exc:
            raise PeerProtocolError(peer, str(exc)) from exc
        data = data[end:]
    length = headers.get("content-length", "0" if status in BODYLESS else None)
    if length is None:
        raise PeerProtocolError(peer, "an answer without Content-Length")
    if len(data) > int(length):
        raise PeerProtocolError(peer, "more bytes than Content-Length says")
    return PeerResponse(status, headers, data, int(length), sock=sock, nonce=nonce)


async def read_body(response: PeerResponse, *, peer: str) -> bytes:
    """Read the whole small body.

    Raises:
        PeerProtocolError: it is larger than `MAX_BODY_BYTES`, or ends early.
        PeerUnreachableError: the connection broke.
    """
    if response.content_length > MAX_BODY_BYTES:
        raise PeerProtocolError(peer, f"a body of {response.content_length} bytes")
    chunks = [response.head]
    left = response.content_length - len(response.head)
    try:
        while left > 0:
            data = await response.socket.recv(min(left, _READ_BYTES))
            if not data:
                raise PeerProtocolError(peer, f"its answer ended {left} bytes early")
            chunks.append(data)
            left -= len(data)
    except OSError as exc:
        raise PeerUnreachableError(peer, f"the connection broke ({exc.strerror or exc})") from exc
    return b"".join(chunks)
