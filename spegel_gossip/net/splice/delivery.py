"""One body on its way to a client: how fast it may go, how much the client took, and what ended it.

Everything that can fail on the client's side fails here, as `ClientGoneError` or `ClientStalledError`,
so that it is never taken for a failing source. Most short deliveries are nobody's error (a client that
closes early is normal, see containerd's ranged reads), so the ending is a value; who asked decides
whether it deserves a log line, another source, or nothing.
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
from spegel_gossip.net.http.places import Place


class TransferError(SpegelGossipError):
    """A body cannot go on."""


class ClientGoneError(TransferError):
    """The reading side closed: stop, nobody is listening."""


class ClientStalledError(TransferError):
    """The reading side took nothing for too long: close it, it holds a source and a slot."""


class SourceFailedError(TransferError):
    """The bytes ran out before the promised length: end the answer short, never cleanly."""


class Ending(Enum):
    """Why no more bytes go out; the values are fit for a metric's label."""

    COMPLETE = "complete"
    """Everything that was asked for was handed to the client's socket."""

    CLIENT_GONE = "client_gone"
    """The client closed or reset its side: stop, nothing is wrong here."""

    CLIENT_STALLED = "client_stalled"
    """The client took nothing for the whole progress timeout."""

    SOURCE_FAILED = "source_failed"
    """The source ended short, failed or stalled, and there is no other."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """What became of one body."""

    moved: int
    """Bytes handed to the client's socket."""

    ending: Ending
    detail: str = ""
    """What the source said, for the log; empty if there is nothing to add."""

    @property
    def is_complete(self) -> bool:
        """Whether all that was asked for went out."""
        return self.ending is Ending.COMPLETE


BURST_SECONDS = 0.25
"""Seconds of unused rate that may be made up for at once; more would not be a bound."""

ROUND_SECONDS = 0.25
"""Seconds in which everybody has had a turn; who reads gives up a source that sends nothing for 2 s."""

MIN_TURN = 16 << 10
"""Bytes taken at once however many wait; less costs more in turns than in bytes."""


class Throttle:
    """A token bucket, kept as the time at which it will be full again.

    Who asks first goes first, and whoever asks waits for its own bytes alone, so many
    transfers share the rate turn by turn.
    """

    def __init__(self, bytes_per_second: float) -> None:
        """Start full."""
        if bytes_per_second <= 0:
            raise ValueError(f"a rate of {bytes_per_second} bytes a second moves nothing")
        self._rate = bytes_per_second
        self._free_at = -math.inf
        self._waiting = 0

    @property
    def turn(self) -> int:
        """The bytes to take at once, so that all who wait come round in about `ROUND_SECONDS`."""
        return max(MIN_TURN, int(self._rate * ROUND_SECONDS / (self._waiting + 1)))

    async def take(self, count: int) -> None:
        """Return when `count` bytes may be sent."""
        now = trio.current_time()
        begins_at = max(self._free_at, now - BURST_SECONDS)
        self._free_at = begins_at + count / self._rate
        self._waiting += 1
        try:
            await trio.sleep_until(
                max(begins_at, now)
            )  # a checkpoint also where there is nothing to wait for
        finally:
            self._waiting -= 1


QUEUE_BUDGET = 32 << 20
"""Unsent bytes in all send queues together. They pin pages that count against the pod's memory limit."""

MIN_QUEUE, MAX_QUEUE = 32 << 10, 1 << 20


class Outlet:
    """A client's socket for the length of one body."""

    def __init__(
        self,
        sock: trio.socket.SocketType,
        *,
        progress_timeout: float,
        throttle: Throttle | None = None,
        place: Place | None = None,
        count_transfers: Callable[[], int] = lambda: 1,
    ) -> None:
        """Begin to count.

        Args:
            sock: the client's
            progress_timeout: seconds without a byte taken after which it is given up
            throttle: bounds the rate, together with that of others
            place: of the connection; who takes nothing may lose it
            count_transfers: returns the number of transfers that share `QUEUE_BUDGET`
        """
        self._place = place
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
    def give_up_at(self) -> float:
        """When the transfer is given up unless a byte moves before (trio's clock)."""
        return self._progress_at + self._progress_timeout

    def fileno(self) -> int:
        """Return the socket's descriptor; -1 once it was closed."""
        return self._sock.fileno()

    @contextmanager
    def whole_segments(self) -> Iterator[None]:
        """Have the kernel send no part of a segment meanwhile: of a file, the rest is there at once."""
        self._cork(1)
        try:
            yield
        finally:
            self._cork(0)

    def turn(self, usual: int) -> int:
        """Return how many bytes to send at once: less than usual where others wait for the same rate."""
        return usual if self._throttle is None else min(usual, self._throttle.turn)

    async def permit(self, count: int) -> None:
        """Wait until the rate allows the next so many bytes; no time is held against anybody meanwhile."""
        more = self.moved + count - self._permitted
        if self._throttle is not None and more > 0:
            await self._throttle.take(more)
            self._permitted += more
            self._progress_at = trio.current_time()

    def took(self, count: int) -> None:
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
        """Look whether the client is still there, while there is nothing to send.

        Raises:
            ClientGoneError: it closed.
        """
        poller = select.poll()
        try:
            poller.register(self._sock.fileno(), select.POLLRDHUP)
            has_ended = bool(poller.poll(0))
        except (OSError, ValueError) as exc:
            raise ClientGoneError(f"the client closed: {exc}") from exc
        if has_ended:
            raise ClientGoneError("the client closed")

    async def wait_writable(self) -> None:
        """Wait until the socket takes more.

        Raises:
            ClientGoneError: it was closed meanwhile.
            ClientStalledError: it took nothing within the progress timeout.
        """
        stalling = nullcontext() if self._place is None else self._place.stalling()
        # Counted from here: what the source took before is no fault of the client.
        with stalling, trio.move_on_after(self._progress_timeout):
            try:
                await trio.lowlevel.wait_writable(self._sock)
            except (trio.ClosedResourceError, OSError, ValueError) as exc:
                raise ClientGoneError("the client's socket was closed") from exc
            return
        raise ClientStalledError(f"the client took nothing for {self._progress_timeout:g} s")

    def _limit_queue(self) -> None:
        """Unlike SO_SNDBUF, this does not limit the bytes in flight, so long links stay full."""
        limit = min(max(QUEUE_BUDGET // max(self._count_transfers(), 1), MIN_QUEUE), MAX_QUEUE)
        if limit != self.queue_limit:
            self.queue_limit = limit
            with suppress(OSError):  # not TCP, or closed
                self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, limit)

    def _cork(self, value: int) -> None:
        with suppress(OSError):  # no TCP, or closed
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, value)

    async def write(self, data: bytes | memoryview) -> None:
        """Send bytes that are already in this process.

        Raises:
            ClientGoneError: the client closed.
            ClientStalledError: it took nothing within the progress timeout.
        """
        rest = memoryview(data)
        while rest:
            sent = 0
            with trio.move_on_after(self._progress_timeout):
                try:
                    sent = await self._sock.send(rest)
                except (trio.ClosedResourceError, OSError) as exc:
                    raise ClientGoneError(f"the client closed: {exc}") from exc
            if sent == 0:
                raise ClientStalledError(f"the client took nothing for {self._progress_timeout:g} s")
            self.took(sent)
            rest = rest[sent:]
