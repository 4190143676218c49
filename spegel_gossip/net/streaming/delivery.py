"""Writes a response body to a client's socket, with rate limiting and stall detection.

Client failures raise `ClientGoneError` or `ClientStalledError`, so they are never blamed on the file or peer
that supplies the blob. An incomplete response is often normal, so the outcome is returned as a `Delivery` and
the caller decides whether to log it.
"""

import math
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from enum import Enum

import trio

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.net.buffers import MIN_QUEUE, SendQueues
from spegel_gossip.net.channel import BATCH, Bytes, Channel, batches
from spegel_gossip.net.http.limits import Permit

TCP_CORK = 3
"""Linux's number on every architecture. Python offers it only if its build machine knew it."""


class TransferError(SpegelGossipError):
    """A response body cannot be completed."""


class ClientGoneError(TransferError):
    """The client closed the connection."""


class ClientStalledError(TransferError):
    """The client stopped reading the response. Disconnecting it frees the open blob and a connection slot."""


class SourceFailedError(TransferError):
    """The blob could not be read to the end from its file or peer, so the response must be aborted."""


class EndReason(Enum):
    """The reason why sending a response body ended. The values are metric labels."""

    COMPLETE = "complete"
    """All requested bytes were written to the client's socket."""

    CLIENT_GONE = "client_gone"
    """The client closed or reset the connection."""

    CLIENT_STALLED = "client_stalled"
    """The client read nothing within the progress timeout."""

    SOURCE_FAILED = "source_failed"
    """The file or peer that supplied the blob failed or stalled, and no other source was available."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """The result of sending one response body."""

    moved: int
    """Bytes handed to the client's socket."""

    ending: EndReason
    detail: str = ""
    """The error message for the log, if any."""

    @property
    def is_complete(self) -> bool:
        return self.ending is EndReason.COMPLETE


BURST_SECONDS = 0.25
"""Capacity of the rate limiter's token bucket, in seconds of traffic at the configured rate."""

ROUND_SECONDS = 0.25
"""Target number of seconds between two sends of a rate-limited transfer.

This must stay well below 2 s, after which the receiving peer considers the transfer stalled.
"""

MIN_CHUNK_BYTES = 16 << 10
"""Minimum bytes that a throttled transfer sends at once. Below this, scheduling costs more than sending."""


class Throttle:
    """A token bucket that limits the total bandwidth of several transfers, served in FIFO order.

    The bucket is stored as a timestamp: the earliest time at which the next send may start.
    """

    def __init__(self, bytes_per_second: float) -> None:
        if bytes_per_second <= 0:
            raise ValueError(f"the bandwidth limit must be positive, got {bytes_per_second} bytes per second")
        self._rate = bytes_per_second
        self._free_at = -math.inf
        self._waiting = 0

    @property
    def turn(self) -> int:
        """The maximum number of bytes that one transfer may send at once.

        The size lets every waiting transfer send within about `ROUND_SECONDS`.
        """
        return max(MIN_CHUNK_BYTES, int(self._rate * ROUND_SECONDS / (self._waiting + 1)))

    async def take(self, count: int) -> None:
        """Wait until the bandwidth limit allows sending `count` bytes."""
        now = trio.current_time()
        begins_at = max(self._free_at, now - BURST_SECONDS)
        self._free_at = begins_at + count / self._rate
        self._waiting += 1
        try:
            await trio.sleep_until(max(begins_at, now))
        finally:
            self._waiting -= 1


class BodyWriter:
    """Wraps a client's channel while one response body is sent, to count bytes and detect stalls."""

    def __init__(
        self,
        channel: Channel,
        *,
        queues: SendQueues,
        progress_timeout: float,
        throttle: Throttle | None = None,
        permit: Permit | None = None,
    ) -> None:
        """Wrap `channel` for one response body.

        The transfer times out after `progress_timeout` seconds without progress.

        `permit` is this connection's slot under the server's connection limit. While the client is not
        reading, a server with no free slots may close the connection.
        """
        self._permit = permit
        self.on_blocked: Callable[..., None] = lambda **_: None
        """Called before and after each wait for the client, like `BlobStream.blocked`."""

        self.moved = 0
        self._pushed = self._permitted = 0
        self._throttle = throttle
        self.channel = channel
        self._progress_timeout = progress_timeout
        self._progress_at = trio.current_time()
        self._queues = queues
        self.queue_limit = MIN_QUEUE

    @contextmanager
    def budgeted(self) -> Iterator[None]:
        """Hold a share of the budget for unsent bytes. All writes belong in this block."""
        self.queue_limit = self._queues.renew(self.channel.socket)
        try:
            yield
        finally:
            self._queues.release(self.channel.socket)

    @property
    def deadline(self) -> float:
        """The time on trio's clock at which the transfer times out unless more bytes are sent."""
        return self._progress_at + self._progress_timeout

    @property
    def batch_size(self) -> int:
        """The most bytes to `push` at once: up to half of the queue, in whole TLS records.

        They wait in this process while the socket is full.
        """
        return min(BATCH, self.queue_limit // MIN_QUEUE * MIN_QUEUE // 2)

    @contextmanager
    def corked(self) -> Iterator[None]:
        """Cork the socket so that only full TCP segments are sent.

        Use this only while more data is available to fill a segment.
        """
        self._cork(1)
        try:
            yield
        finally:
            self._cork(0)

    def turn(self, chunk_size: int) -> int:
        """Return how many bytes to send at once: `chunk_size`, or fewer under a rate limit."""
        return chunk_size if self._throttle is None else min(chunk_size, self._throttle.turn)

    async def wait_for_bandwidth(self, count: int) -> None:
        """Wait until the rate limit allows `count` more bytes. The wait does not count as a stall."""
        more = self.moved + count - self._permitted
        if self._throttle is not None and more > 0:
            await self._throttle.take(more)
            self._permitted += more
            self._progress_at = trio.current_time()

    def record_sent(self, count: int) -> None:
        """Record that `count` bytes were written to the client's socket, and restart the progress timeout."""
        self.moved += count
        if count:
            self.queue_limit = self._queues.renew(self.channel.socket)
        self._progress_at = trio.current_time()

    async def _wait_writable(self) -> None:
        """Wait until the socket is writable.

        Raises:
            ClientGoneError: the socket was closed.
            ClientStalledError: the client read nothing within the progress timeout.
        """
        stalling = nullcontext() if self._permit is None else self._permit.stalling()
        # The timeout restarts here, so that a slow source does not count against the client.
        with stalling, trio.move_on_after(self._progress_timeout):
            self.on_blocked(is_blocked=True)
            try:
                await self.channel.wait_writable()
            except (trio.ClosedResourceError, OSError, ValueError) as exc:
                raise ClientGoneError("the client's socket was closed") from exc
            finally:
                self.on_blocked(is_blocked=False)
            return
        raise ClientStalledError(f"the client read nothing for {self._progress_timeout:g} s")

    def _cork(self, value: int) -> None:
        with suppress(OSError):  # not TCP, or closed
            self.channel.socket.setsockopt(socket.IPPROTO_TCP, TCP_CORK, value)

    async def write(self, *buffers: Bytes) -> None:
        """Send any number of bytes. See `drain` for the errors."""
        for batch in batches(buffers, self.batch_size):
            self.push(*batch)
            await self.drain()

    def push(self, *buffers: Bytes) -> int:
        """Begin to send a batch, and return its size. The caller may reuse the buffers, and must `drain`.

        Raises:
            ClientGoneError: the client disconnected.
        """
        try:
            self.channel.write(*buffers)
        except OSError as exc:
            raise ClientGoneError(f"the client disconnected: {exc}") from exc
        self._pushed = sum(map(len, buffers))
        return self._pushed

    async def drain(self) -> None:
        """Wait until the socket has the whole batch.

        Raises:
            ClientGoneError: the client disconnected.
            ClientStalledError: the client read nothing within the progress timeout.
        """
        try:
            while not self.channel.flush():
                await self._wait_writable()
        except OSError as exc:
            raise ClientGoneError(f"the client disconnected: {exc}") from exc
        self.record_sent(self._pushed)
        self._pushed = 0

    async def write_paced(self, data: Bytes) -> None:
        """Like `write`, but within the rate limit."""
        rest = memoryview(data)
        while rest:
            turn = rest[: self.turn(len(rest))]
            await self.wait_for_bandwidth(len(turn))
            await self.write(turn)
            rest = rest[len(turn) :]
