"""Relays bytes from a peer's socket to a client's with splice.

Falls back to a plain copy if a sandbox or the socket type rules out splice, or if only a small pipe is
available.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Iterator

import trio

from spegel_gossip.net.splice.delivery import ClientGoneError, Outlet
from spegel_gossip.net.splice.pipes import SPLICE_FLAGS, UNSUPPORTED_ERRNOS, Pipe, PipePool
from spegel_gossip.transfer.interface import Segment

PACE_CHECK_INTERVAL = 0.5
"""Seconds between checks of a source's throughput."""

GATHER_SECONDS = 0.1
"""Seconds for which incoming bytes are batched. Without batching, 1 Gbit/s costs three times the CPU."""

MAX_GATHERED = 1 << 20
"""Maximum bytes per batch: the capacity of a pipe."""


class Inlet:
    """Reads part of a blob from a peer's socket, and measures the peer's throughput."""

    def __init__(self, segment: Segment) -> None:
        self._segment = segment
        self._waited = 0.0
        self._moved = 0
        self._checked_at = self._wait_began_at = trio.current_time()
        self._batch_bytes = 0
        self._low_watermark = 1

    def fileno(self) -> int:
        return self._segment.fileno()

    def record_received(self, count: int) -> None:
        """Count bytes that were read."""
        self._moved += count
        self._batch_bytes += count

    def gather(self, count: int) -> None:
        """Set the number of bytes at which the socket becomes readable (SO_RCVLOWAT)."""
        if count != self._low_watermark:
            self._segment.gather(count)
            self._low_watermark = count

    async def wait(self, left: int, *, until: float) -> bool:
        """Wait for a batch of at most `left` bytes.

        Return False if the source stalled, closed or is too slow, or at the deadline `until`.
        """
        wait_began_at = trio.current_time()
        pace = self._batch_bytes / max(wait_began_at - self._wait_began_at, 1e-6)
        self._wait_began_at, self._batch_bytes = wait_began_at, 0
        batch = min(int(pace * GATHER_SECONDS), MAX_GATHERED, left)
        is_readable = batch > 1 and await self._wait_readable(
            batch, until=min(until, wait_began_at + 2 * GATHER_SECONDS)
        )
        if not is_readable:
            is_readable = await self._wait_readable(
                1, until=min(until, wait_began_at + self._segment.stall_timeout)
            )
        return is_readable and self._keeps_pace(trio.current_time() - wait_began_at)

    async def _wait_readable(self, count: int, *, until: float) -> bool:
        """Wait for `count` bytes or EOF. Return False if the socket was closed or the deadline passed."""
        with trio.move_on_at(until):
            try:
                self.gather(count)
                await trio.lowlevel.wait_readable(self._segment.fileno())
            except (trio.ClosedResourceError, OSError, ValueError):
                return False
            return True
        return False

    async def receive(self, count: int, *, until: float) -> bytes:
        """Return up to `count` bytes, or none if the source has ended or failed."""
        while True:
            try:
                data = os.read(self._segment.fileno(), count)
            except BlockingIOError:
                if not await self.wait(1, until=until):
                    return b""
            except OSError:
                return b""
            else:
                self.record_received(len(data))
                return data

    def should_continue(self) -> bool:
        """Return whether to keep reading the blob from this peer.

        The check runs periodically, even when the client is the bottleneck.
        """
        return trio.current_time() < self._checked_at + PACE_CHECK_INTERVAL or self._check_pace()

    def _keeps_pace(self, waited: float) -> bool:
        if waited >= PACE_CHECK_INTERVAL and self._moved and not self._check_pace():
            return False
        self._waited += waited
        return self._waited < PACE_CHECK_INTERVAL or self._check_pace()

    def _check_pace(self) -> bool:
        """Report the bytes and waiting time since the last check, and return whether to keep the source."""
        keeps = self._segment.keeps_pace(waited=self._waited, moved=self._moved)
        self._waited, self._moved, self._checked_at = 0.0, 0, trio.current_time()
        return keeps


COPY_CHUNK = 256 << 10
"""Bytes received at once where splice cannot be used."""


RELAYS_PER_ITERATION = 8
"""Transfers served per iteration of the event loop.

More and shorter turns give the same latency at twice the CPU.
"""

BYTES_PER_ITERATION = 8 << 20
"""Total bytes relayed per iteration of the event loop."""


MAX_AUTOTUNED = 16
"""Maximum number of relays whose receive buffers may grow. With a slow client, each buffers megabytes."""

FIXED_RECEIVE_BUFFER = 128 << 10
"""SO_RCVBUF of the relays beyond the first `MAX_AUTOTUNED`. The kernel doubles this value."""

_SO_BUF_LOCK = 72


@contextlib.contextmanager
def _fixed_receive_buffer(fd: int) -> Iterator[None]:
    """Fix the size of a socket's receive buffer for the duration of the context.

    This does nothing before Linux 5.14, where autotuning could not be turned back on for a pooled connection.
    """
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            sock = stack.enter_context(socket.socket(fileno=os.dup(fd)))
            locks = sock.getsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, FIXED_RECEIVE_BUFFER)
            stack.callback(sock.setsockopt, socket.SOL_SOCKET, _SO_BUF_LOCK, locks)
        yield


class SocketCopier:
    """Relays blob bytes from peers to clients.

    Transfers take turns, so that the event loop can still answer membership pings promptly.
    """

    def __init__(self, pipes: PipePool, *, splice: Callable[..., int] = os.splice) -> None:
        """`splice` is the system call. It is not tried again once it reports that it is unsupported."""
        self._pipes = pipes
        # A task that acquires the semaphore resumes in the next iteration, which bounds the work in each.
        self._turns = trio.Semaphore(RELAYS_PER_ITERATION)
        self._active = 0
        self._splice_call = splice
        self.can_splice = True
        """False once splice has failed as unsupported."""

    async def move(self, segment: Segment, outlet: Outlet, count: int) -> None:
        """Relay up to `count` bytes. Return early if the source ends, fails or stalls.

        Raises:
            ClientGoneError: the client disconnected.
            ClientStalledError: the client stopped reading.
        """
        stop = outlet.moved + count
        inlet = Inlet(segment)
        self._active += 1
        is_crowded = self._active > MAX_AUTOTUNED
        try:
            with _fixed_receive_buffer(inlet.fileno()) if is_crowded else contextlib.nullcontext():
                if count and not (self.can_splice and await self._try_splice(inlet, outlet, stop)):
                    await self._copy(inlet, outlet, stop)
        finally:
            self._active -= 1

    async def _try_splice(self, inlet: Inlet, outlet: Outlet, stop: int) -> bool:
        """Relay bytes with splice.

        Return False if it is unavailable, or the pipe is too small to be useful.
        """
        with self._pipes.lend() as pipe:
            if not pipe.is_useful:
                return False
            try:
                await self._splice(inlet, outlet, stop, pipe)
            finally:
                with contextlib.suppress(OSError):  # closed
                    inlet.gather(1)
        return self.can_splice

    async def _splice(self, inlet: Inlet, outlet: Outlet, stop: int, pipe: Pipe) -> None:
        has_more = True
        while outlet.moved < stop and inlet.should_continue():
            room = min(stop - outlet.moved, outlet.queue_limit)
            # containerd writes whole MiBs. Waiting for bytes beyond the next MiB boundary would delay every
            # node that reads the blob from this node.
            batch = min(room, MAX_GATHERED - outlet.moved % MAX_GATHERED)
            if not has_more and not await inlet.wait(batch, until=outlet.deadline):
                return
            turn = BYTES_PER_ITERATION // min(self._active, RELAYS_PER_ITERATION)
            wanted = min(turn, pipe.capacity, room)
            try:
                async with self._turns:
                    filled = self._splice_call(inlet.fileno(), pipe.writer, wanted, flags=SPLICE_FLAGS)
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
            inlet.record_received(filled)
            await self._drain(pipe, outlet)

    async def _drain(self, pipe: Pipe, outlet: Outlet) -> None:
        # Drain completely before refilling. Otherwise EAGAIN could mean a full pipe as well as an idle
        # source, and bytes could be left behind at the end.
        while pipe.pending:
            try:
                moved = self._splice_call(pipe.reader, outlet.fileno(), pipe.pending, flags=SPLICE_FLAGS)
            except BlockingIOError:
                await outlet.wait_writable()
                continue
            except OSError as exc:
                raise ClientGoneError(f"the client disconnected: {exc}") from exc
            pipe.pending -= moved
            outlet.record_sent(moved)

    async def _copy(self, inlet: Inlet, outlet: Outlet, stop: int) -> None:
        while outlet.moved < stop:
            data = await inlet.receive(min(COPY_CHUNK, stop - outlet.moved), until=outlet.deadline)
            if not data:
                return
            await outlet.write(data)
            if not inlet.should_continue():
                return
