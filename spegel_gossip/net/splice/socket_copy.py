"""From a peer's socket to a client's, through a pipe, without passing through Python.

Where splice does not work (a sandbox that forbids it, a socket type that lacks it) the same bytes are
received and sent; that choice is made once, here.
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

JUDGE_INTERVAL = 0.5
"""Seconds between two judgements of a source's pace."""

GATHER_SECONDS = 0.1
"""Seconds in which a source's bytes may gather before they are moved.

Moved as they come, a gigabit a second costs three times the processor time.
"""

MAX_GATHERED = 1 << 20
"""Bytes that may gather; what a pipe takes."""


class Inlet:
    """A segment while it is read."""

    def __init__(self, segment: Segment) -> None:
        """Begin to count what is read, and for how long it was waited for."""
        self._segment = segment
        self._waited = 0.0
        self._moved = 0
        self._judged_at = self._asked_at = trio.current_time()
        self._came = 0
        self._gathers = 1

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._segment.fileno()

    def gave(self, count: int) -> None:
        """Count bytes that were read."""
        self._moved += count
        self._came += count

    def gather(self, count: int) -> None:
        """Have the kernel wake us for so many bytes, and no fewer."""
        if count != self._gathers:
            self._segment.gather(count)
            self._gathers = count

    async def wait(self, left: int, *, until: float) -> bool:
        """Wait for the source to send; False when it is not to be waited for any more.

        That is: it stalled, was closed, is too slow to go on with, or `until` has come.

        Args:
            left: bytes that are still to come
            until: when to wait no longer (trio's clock)
        """
        asked_at = trio.current_time()
        pace = self._came / max(asked_at - self._asked_at, 1e-6)
        self._asked_at, self._came = asked_at, 0
        much = min(int(pace * GATHER_SECONDS), MAX_GATHERED, left)
        is_here = much > 1 and await self._has_come(much, until=min(until, asked_at + 2 * GATHER_SECONDS))
        if not is_here:
            is_here = await self._has_come(1, until=min(until, asked_at + self._segment.stall_timeout))
        return is_here and self._keeps_pace(trio.current_time() - asked_at)

    async def _has_come(self, count: int, *, until: float) -> bool:
        """Wait for so many bytes, or the end; False if the source was closed or `until` has come."""
        with trio.move_on_at(until):
            try:
                self.gather(count)
                await trio.lowlevel.wait_readable(self._segment.fileno())
            except (trio.ClosedResourceError, OSError, ValueError):
                return False
            return True
        return False

    async def receive(self, count: int, *, until: float) -> bytes:
        """Return up to `count` bytes from the source; empty when there are no more to be had."""
        while True:
            try:
                data = os.read(self._segment.fileno(), count)
            except BlockingIOError:
                if not await self.wait(1, until=until):
                    return b""
            except OSError:
                return b""
            else:
                self.gave(len(data))
                return data

    def goes_on(self) -> bool:
        """Return whether to go on, judged now and then where the client is what is waited for too."""
        return trio.current_time() < self._judged_at + JUDGE_INTERVAL or self._is_judged_well()

    def _keeps_pace(self, waited: float) -> bool:
        if waited >= JUDGE_INTERVAL and self._moved and not self._is_judged_well():
            return False
        self._waited += waited
        return self._waited < JUDGE_INTERVAL or self._is_judged_well()

    def _is_judged_well(self) -> bool:
        """Have what was read, and waited for, judged; apart from a long wait that followed it."""
        keeps = self._segment.keeps_pace(waited=self._waited, moved=self._moved)
        self._waited, self._moved, self._judged_at = 0.0, 0, trio.current_time()
        return keeps


COPY_CHUNK = 256 << 10
"""Bytes received at once where splice cannot be used."""


AT_ONCE = 8
"""Segments of which bytes are moved between two looks at the sockets; the others stand in line.

More and shorter turns keep the loop as prompt, and cost twice the processor time.
"""

TOGETHER = 8 << 20
"""Bytes that are moved of them in all."""


MAX_AUTOTUNED = 16
"""Concurrent relays whose receive buffers may grow. Behind a slow client, each fills with megabytes."""

FIXED_RECEIVE_BUFFER = 128 << 10
"""SO_RCVBUF of all further relays. The kernel doubles it."""

_SO_BUF_LOCK = 72


@contextlib.contextmanager
def _fixed_receive_buffer(fd: int) -> Iterator[None]:
    """Suspend autotuning. Does nothing before Linux 5.14, where a pooled connection could not resume it."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            sock = stack.enter_context(socket.socket(fileno=os.dup(fd)))
            locks = sock.getsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, FIXED_RECEIVE_BUFFER)
            stack.callback(sock.setsockopt, socket.SOL_SOCKET, _SO_BUF_LOCK, locks)
        yield


class SocketCopier:
    """Moves segments to outlets, in turns: the loop also has pings to answer."""

    def __init__(self, pipes: PipePool, *, splice: Callable[..., int] = os.splice) -> None:
        """Begin with nothing to move.

        Args:
            pipes: the caller's
            splice: the system call; the first time it answers that it cannot be used
                here is the last time it is asked
        """
        self._pipes = pipes
        # Who takes a place begins in the loop's next pass, so no pass has more of them.
        self._places = trio.Semaphore(AT_ONCE)
        self._under_way = 0
        self._splice_call = splice
        self.can_splice = True
        """Whether the kernel can pass bytes from socket to socket here, as far as was tried."""

    async def move(self, segment: Segment, outlet: Outlet, count: int) -> None:
        """Move up to `count` bytes; returns early when the source ends, fails or stalls.

        Raises:
            ClientGoneError: the client closed.
            ClientStalledError: the client took nothing for too long.
        """
        stop = outlet.moved + count
        inlet = Inlet(segment)
        self._under_way += 1
        is_crowded = self._under_way > MAX_AUTOTUNED
        try:
            with _fixed_receive_buffer(inlet.fileno()) if is_crowded else contextlib.nullcontext():
                if count and not (self.can_splice and await self._try_splice(inlet, outlet, stop)):
                    await self._copy(inlet, outlet, stop)
        finally:
            self._under_way -= 1

    async def _try_splice(self, inlet: Inlet, outlet: Outlet, stop: int) -> bool:
        """Return False if splice is unavailable, or if the pipe is so small that copying is cheaper."""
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
        while outlet.moved < stop and inlet.goes_on():
            room = min(stop - outlet.moved, outlet.queue_limit)
            if not has_more and not await inlet.wait(room, until=outlet.give_up_at):
                return
            turn = TOGETHER // min(self._under_way, AT_ONCE)
            wanted = min(turn, pipe.capacity, room)
            try:
                async with self._places:
                    filled = self._splice_call(inlet.fileno(), pipe.writer, wanted, flags=SPLICE_FLAGS)
            except BlockingIOError:
                has_more = False
                continue
            except OSError as exc:
                # Every other error is the source's: the pipe is empty and ours.
                self.can_splice = exc.errno not in UNSUPPORTED_ERRNOS
                return
            if filled == 0:
                return
            has_more = filled > wanted // 2
            pipe.pending = filled
            inlet.gave(filled)
            await self._drain(pipe, outlet)

    async def _drain(self, pipe: Pipe, outlet: Outlet) -> None:
        # To the last byte before the pipe is filled again: else EAGAIN on filling could mean
        # a full pipe as well as a silent source, and bytes could be left behind at the end.
        while pipe.pending:
            try:
                moved = self._splice_call(pipe.reader, outlet.fileno(), pipe.pending, flags=SPLICE_FLAGS)
            except BlockingIOError:
                await outlet.wait_writable()
                continue
            except OSError as exc:
                raise ClientGoneError(f"the client closed: {exc}") from exc
            pipe.pending -= moved
            outlet.took(moved)

    async def _copy(self, inlet: Inlet, outlet: Outlet, stop: int) -> None:
        while outlet.moved < stop:
            data = await inlet.receive(min(COPY_CHUNK, stop - outlet.moved), until=outlet.give_up_at)
            if not data:
                return
            await outlet.write(data)
            if not inlet.goes_on():
                return
