"""Relays bytes from a peer's socket to a client's with splice.

Falls back to a plain copy if a sandbox or the socket type rules out splice, or if only a small pipe is
available.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress

import trio

from spegel_gossip.interfaces.transfer import Segment
from spegel_gossip.net.splice.delivery import BodyWriter, ClientGoneError
from spegel_gossip.net.splice.kernel import SPLICE_FLAGS, UNSUPPORTED_ERRNOS, splice
from spegel_gossip.net.splice.pipes import Pipe

BATCH_SECONDS = 0.1
"""Seconds of incoming data to let accumulate in a peer's socket before reading it.

Without this batching, relaying 1 Gbit/s takes three times as much CPU.
"""

MAX_BATCH_BYTES = 1 << 20
"""Maximum bytes to let accumulate in a peer's socket before reading it. This is the capacity of a pipe."""


class PeerReader:
    """Reads part of a blob from a peer's socket, in batches."""

    def __init__(self, segment: Segment) -> None:
        self.segment = segment
        self._waited = 0.0
        self._wait_began_at = trio.current_time()
        self._batch_bytes = 0
        self._low_watermark = 1

    def fileno(self) -> int:
        return self.segment.fileno()

    def record_received(self, count: int) -> None:
        self._batch_bytes += count
        self.segment.on_received(count, waited=self._waited)
        self._waited = 0.0

    def set_low_watermark(self, count: int) -> None:
        """Set the number of bytes at which the socket becomes readable (SO_RCVLOWAT)."""
        if count != self._low_watermark:
            self.segment.set_low_watermark(count)
            self._low_watermark = count

    async def wait(self, max_bytes: int, *, until: float) -> bool:
        """Wait until a batch of data can be read from the peer. `max_bytes` caps the batch size.

        Return False if the peer stalled, the socket was closed, or the deadline `until` passed.
        """
        wait_began_at = trio.current_time()
        rate = self._batch_bytes / max(wait_began_at - self._wait_began_at, 1e-6)
        self._wait_began_at, self._batch_bytes = wait_began_at, 0
        batch = min(int(rate * BATCH_SECONDS), MAX_BATCH_BYTES, max_bytes)
        is_readable = batch > 1 and await self._wait_readable(
            batch, until=min(until, wait_began_at + 2 * BATCH_SECONDS)
        )
        if not is_readable:
            is_readable = await self._wait_readable(
                1, until=min(until, wait_began_at + self.segment.stall_timeout)
            )
        self._waited += trio.current_time() - wait_began_at
        return is_readable

    async def _wait_readable(self, count: int, *, until: float) -> bool:
        """Wait for `count` bytes or EOF. Return False if the socket was closed or the deadline passed."""
        with trio.move_on_at(until):
            try:
                self.set_low_watermark(count)
                await trio.lowlevel.wait_readable(self.segment.fileno())
            except (trio.ClosedResourceError, OSError, ValueError):
                return False
            return True
        return False

    async def receive(self, count: int, *, until: float) -> bytes:
        """Read up to `count` bytes from the peer. Return b"" at EOF, on an error, or if the peer stalls."""
        while True:
            try:
                data = os.read(self.segment.fileno(), count)
            except BlockingIOError:
                if not await self.wait(1, until=until):
                    return b""
            except OSError:
                return b""
            else:
                self.record_received(len(data))
                return data


COPY_CHUNK = 256 << 10
"""Maximum bytes per read when splice is unavailable and data is copied through user space."""


RELAYS_PER_ITERATION = 8
"""Maximum number of transfers that may splice data in one iteration of the event loop.

A higher limit, with fewer bytes per transfer, doubles the CPU usage without improving latency.
"""

BYTES_PER_ITERATION = 8 << 20
"""Maximum bytes that all transfers together may splice in one iteration of the event loop."""


class SocketCopier:
    """Relays blob bytes from peers to clients.

    Transfers take turns, so that the event loop can still answer membership pings promptly.
    """

    def __init__(self, *, splice: Callable[..., int] = splice) -> None:
        """Tests can replace the `splice` system call."""
        # A task that acquires the semaphore resumes in the next iteration, which bounds the work in each.
        self._turns = trio.Semaphore(RELAYS_PER_ITERATION)
        self._active = 0
        self._splice_call = splice
        self.can_splice = True
        """Whether to use splice. This becomes False once the kernel reports that splice is unsupported."""

    async def move(self, segment: Segment, writer: BodyWriter, count: int) -> None:
        """Relay up to `count` bytes from a peer to a client.

        Return early if the peer disconnects, stalls or is no longer wanted.

        Raises:
            ClientGoneError: the client disconnected.
            ClientStalledError: the client stopped reading.
        """
        stop = writer.moved + count
        source = PeerReader(segment)
        self._active += 1
        try:
            if count and not (self.can_splice and await self._try_splice(source, writer, stop)):
                await self._copy(source, writer, stop)
        finally:
            self._active -= 1

    async def _try_splice(self, source: PeerReader, writer: BodyWriter, stop: int) -> bool:
        """Relay bytes from a peer to a client with splice.

        Return False if the caller must copy the bytes instead, because splice is unavailable or the pipe is
        too small.
        """
        with closing(Pipe()) as pipe:
            if not pipe.is_large_enough:
                return False
            try:
                await self._splice(source, writer, stop, pipe)
            finally:
                with suppress(OSError):  # closed
                    source.set_low_watermark(1)
        return self.can_splice

    async def _splice(self, source: PeerReader, writer: BodyWriter, stop: int, pipe: Pipe) -> None:
        has_more = True
        while writer.moved < stop and source.segment.is_wanted:
            room = min(stop - writer.moved, writer.queue_limit)
            # containerd writes whole MiBs. Waiting for bytes beyond the next MiB boundary would delay every
            # node that reads the blob from this node.
            batch = min(room, MAX_BATCH_BYTES - writer.moved % MAX_BATCH_BYTES)
            if not has_more and not await source.wait(batch, until=writer.deadline):
                return
            turn = BYTES_PER_ITERATION // min(self._active, RELAYS_PER_ITERATION)
            wanted = min(turn, pipe.capacity, room)
            try:
                async with self._turns:
                    filled = self._splice_call(source.fileno(), pipe.writer, wanted, flags=SPLICE_FLAGS)
            except BlockingIOError:
                has_more = False
                continue
            except OSError as exc:
                # Any other error comes from the source, because the pipe is empty.
                self.can_splice = exc.errno not in UNSUPPORTED_ERRNOS
                return
            if filled == 0:
                return
            has_more = filled > wanted // 2
            pipe.pending = filled
            source.record_received(filled)
            await self._drain(pipe, writer)

    async def _drain(self, pipe: Pipe, writer: BodyWriter) -> None:
        # Drain completely before refilling. Otherwise EAGAIN could mean a full pipe as well as an idle
        # source, and bytes could be left behind at the end.
        while pipe.pending:
            try:
                moved = self._splice_call(pipe.reader, writer.fileno(), pipe.pending, flags=SPLICE_FLAGS)
            except BlockingIOError:
                await writer.wait_writable()
                continue
            except OSError as exc:
                raise ClientGoneError(f"the client disconnected: {exc}") from exc
            pipe.pending -= moved
            writer.record_sent(moved)

    async def _copy(self, source: PeerReader, writer: BodyWriter, stop: int) -> None:
        while writer.moved < stop and source.segment.is_wanted:
            count = min(COPY_CHUNK, writer.queue_limit, stop - writer.moved)
            data = await source.receive(count, until=writer.deadline)
            if not data:
                return
            await writer.write(data)
