"""The client side of a response body: rate limit, send queue, progress and result.

Client failures raise `ClientGoneError` or `ClientStalledError`, so they are never blamed on a source. An
incomplete delivery is often normal, so the result is a value and the caller decides whether to log it.
"""

from __future__ import annotations

import fcntl
import math
import select
import socket
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from enum import Enum

import trio

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.net.http.limits import Permit


class TransferError(SpegelGossipError):
    """A response body cannot be completed."""


class ClientGoneError(TransferError):
    """The client closed the connection."""


class ClientStalledError(TransferError):
    """The client stopped reading the response. Disconnecting it frees the open blob and a connection slot."""


class SourceFailedError(TransferError):
    """The file or peer that supplies a blob ended early. The client must see a truncated response."""


class Ending(Enum):
    """Why a delivery ended. The values are metric labels."""

    COMPLETE = "complete"
    """All requested bytes were written to the client's socket."""

    CLIENT_GONE = "client_gone"
    """The client closed or reset the connection."""

    CLIENT_STALLED = "client_stalled"
    """The client read nothing within the progress timeout."""

    SOURCE_FAILED = "source_failed"
    """The last available source ended early, failed or stalled."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """The result of sending one response body."""

    moved: int
    """Bytes handed to the client's socket."""

    ending: Ending
    detail: str = ""
    """The error message for the log, if any."""

    @property
    def is_complete(self) -> bool:
        return self.ending is Ending.COMPLETE


BURST_SECONDS = 0.25
"""Seconds of unused bandwidth that may be spent in one burst."""

ROUND_SECONDS = 0.25
"""Seconds within which every throttled transfer gets to send. Peers abandon a source after 2 s of silence."""

MIN_TURN = 16 << 10
"""Minimum bytes that a throttled transfer sends at once. Below this, scheduling costs more than sending."""


class Throttle:
    """A bandwidth limit shared by several transfers, which take turns in FIFO order.

    It is a token bucket, stored as the time at which the bucket is full again.
    """

    def __init__(self, bytes_per_second: float) -> None:
        if bytes_per_second <= 0:
            raise ValueError(f"the rate must be positive, got {bytes_per_second} bytes per second")
        self._rate = bytes_per_second
        self._free_at = -math.inf
        self._waiting = 0

    @property
    def turn(self) -> int:
        """The bytes that one transfer may send at once.

        The size lets every waiting transfer send within about `ROUND_SECONDS`.
        """
        return max(MIN_TURN, int(self._rate * ROUND_SECONDS / (self._waiting + 1)))

    async def take(self, count: int) -> None:
        """Return when `count` bytes may be sent."""
        now = trio.current_time()
        begins_at = max(self._free_at, now - BURST_SECONDS)
        self._free_at = begins_at + count / self._rate
        self._waiting += 1
        try:
            await trio.sleep_until(max(begins_at, now))
        finally:
            self._waiting -= 1


QUEUE_BUDGET = 32 << 20
"""Maximum unsent bytes in all send queues together. Their pages count against the pod's memory limit."""

MIN_QUEUE, MAX_QUEUE = 32 << 10, 1 << 20


class Outlet:
    """A client's socket for the duration of one response body."""

    def __init__(
        self,
        sock: trio.socket.SocketType,
        *,
        progress_timeout: float,
        throttle: Throttle | None = None,
        permit: Permit | None = None,
        count_transfers: Callable[[], int] = lambda: 1,
    ) -> None:
        """Start tracking progress.

        The transfer times out after `progress_timeout` seconds without progress. A stalled client may also
        lose its connection slot. `count_transfers` returns the number of transfers that share `QUEUE_BUDGET`.
        """
        self._permit = permit
        self.moved = 0
        self._permitted = 0
        self._throttle = throttle
        self._sock = sock
        self._progress_timeout = progress_timeout
        self._progress_at = trio.current_time()
        self._count_transfers = count_transfers
        self.queue_limit = 0
        self._limit_queue()

    @property
    def deadline(self) -> float:
        """The time on trio's clock at which the transfer times out unless more bytes are sent."""
        return self._progress_at + self._progress_timeout

    def fileno(self) -> int:
        """Return the socket's descriptor; -1 once it was closed."""
        return self._sock.fileno()

    @contextmanager
    def corked(self) -> Iterator[None]:
        """Cork the socket so that only full TCP segments are sent.

        Use this for files, where more data is always available to fill a segment.
        """
        self._cork(1)
        try:
            yield
        finally:
            self._cork(0)

    def turn(self, usual: int) -> int:
        """Return the bytes to send at once: `usual`, or fewer under a rate limit."""
        return usual if self._throttle is None else min(usual, self._throttle.turn)

    async def permit(self, count: int) -> None:
        """Wait until the rate limit allows `count` more bytes. The wait does not count as a stall."""
        more = self.moved + count - self._permitted
        if self._throttle is not None and more > 0:
            await self._throttle.take(more)
            self._permitted += more
            self._progress_at = trio.current_time()

    def record_sent(self, count: int) -> None:
        """Count bytes that the kernel accepted for the client."""
        self._limit_queue()
        self.moved += count
        self._progress_at = trio.current_time()

    def acknowledged(self) -> int:
        """Return the bytes that have left the socket's send queue."""
        try:
            queued = fcntl.ioctl(self.fileno(), termios.TIOCOUTQ, bytes(4))
        except (OSError, ValueError):  # closed, or a sandbox without this call
            return self.moved
        return max(0, self.moved - int.from_bytes(queued, sys.byteorder))

    def check_open(self) -> None:
        """Detect a disconnect while there is nothing to send.

        Raises:
            ClientGoneError: the client disconnected.
        """
        poller = select.poll()
        try:
            poller.register(self._sock.fileno(), select.POLLRDHUP)
            has_ended = bool(poller.poll(0))
        except (OSError, ValueError) as exc:
            raise ClientGoneError(f"the client disconnected: {exc}") from exc
        if has_ended:
            raise ClientGoneError("the client disconnected")

    async def wait_writable(self) -> None:
        """Wait until the socket is writable.

        Raises:
            ClientGoneError: the socket was closed.
            ClientStalledError: the client read nothing within the progress timeout.
        """
        stalling = nullcontext() if self._permit is None else self._permit.stalling()
        # The timeout restarts here, so that a slow source does not count against the client.
        with stalling, trio.move_on_after(self._progress_timeout):
            try:
                await trio.lowlevel.wait_writable(self._sock)
            except (trio.ClosedResourceError, OSError, ValueError) as exc:
                raise ClientGoneError("the client's socket was closed") from exc
            return
        raise ClientStalledError(f"the client read nothing for {self._progress_timeout:g} s")

    def _limit_queue(self) -> None:
        """Limit the socket's unsent bytes to this transfer's share of `QUEUE_BUDGET`.

        Unlike SO_SNDBUF, TCP_NOTSENT_LOWAT does not limit the bytes in flight, so links with high latency
        keep their throughput.
        """
        limit = min(max(QUEUE_BUDGET // max(self._count_transfers(), 1), MIN_QUEUE), MAX_QUEUE)
        if limit != self.queue_limit:
            self.queue_limit = limit
            with suppress(OSError):  # not TCP, or closed
                self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, limit)

    def _cork(self, value: int) -> None:
        with suppress(OSError):  # not TCP, or closed
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, value)

    async def write(self, data: bytes | memoryview) -> None:
        """Send bytes from memory.

        Raises:
            ClientGoneError: the client disconnected.
            ClientStalledError: the client read nothing within the progress timeout.
        """
        rest = memoryview(data)
        while rest:
            sent = 0
            with trio.move_on_after(self._progress_timeout):
                try:
                    sent = await self._sock.send(rest)
                except (trio.ClosedResourceError, OSError) as exc:
                    raise ClientGoneError(f"the client disconnected: {exc}") from exc
            if sent == 0:
                raise ClientStalledError(f"the client read nothing for {self._progress_timeout:g} s")
            self.record_sent(sent)
            rest = rest[sent:]
