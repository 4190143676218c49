"""From a file to a socket, in threads: the disk may keep them waiting, and the loop has pings to answer.

An ingest that still grows is sent up to its end, then as it goes on.
"""

from __future__ import annotations

import errno
import os
import select
import time
from collections.abc import Callable
from typing import Final

import trio

from spegel_gossip.net.http.connection import GONE
from spegel_gossip.net.splice.delivery import ClientGoneError, Outlet, SourceFailedError
from spegel_gossip.net.splice.pipes import SPLICE_FLAGS, UNSUPPORTED_ERRNOS, Pipe, PipePool
from spegel_gossip.stores.content import PartialBlob

FIRST_BYTES: Final = 64 << 10
"""Bytes of a file that leave together with the head of an answer, if they are in memory."""


def read_first(fd: int, offset: int, count: int) -> bytes:
    """Return the beginning of a piece of a file; nothing where the disk would be waited for."""
    data = bytearray(min(count, FIRST_BYTES))
    try:
        found = os.preadv(fd, [data], offset, os.RWF_NOWAIT)
    except OSError:
        return b""  # not in memory, or a file system that cannot tell
    return bytes(data[:found])


THREADS: Final = 8
"""Threads that send files; where there are more files, these take turns."""

ROUND_SECONDS: Final = 0.1
"""Seconds in which each file has had its turn. A thread stays so long with one that is alone."""

QUICK_BYTES: Final = 256 << 10
"""Bytes that a client takes in a turn before its thread waits for it. The loop waits for slower ones."""

PATIENCE: Final = 0.002
"""Seconds for which a thread waits for such a client. One that reads a gigabyte a second needs half of it."""

PIECE: Final = 1 << 20
"""Bytes that one call of sendfile sends at most, so that it ends in time however fast the client is."""


class FileSender:
    """Sends files; made once per pump."""

    def __init__(self, pipes: PipePool) -> None:
        """Begin with nothing to send; the pipes are the caller's."""
        self._pipes = pipes
        self._threads = trio.CapacityLimiter(THREADS)
        self._ready = 0
        """Files whose client takes bytes: they have a thread, or wait for one."""

    async def send(self, outlet: Outlet, fd: int, offset: int, available: int) -> int:
        """Send some of the `available` bytes at `offset`; return how many went.

        Raises:
            SourceFailedError: the file cannot be read, or ends before.
            ClientGoneError: the client closed.
            ClientStalledError: the client took nothing for too long.
        """
        count = outlet.turn(available)
        await outlet.permit(count)
        while True:
            sent, is_full = await self._take_turn(outlet, fd, offset, count)
            outlet.took(sent)
            if is_full:
                await outlet.wait_writable()
            if sent:
                return sent

    async def _take_turn(self, outlet: Outlet, fd: int, offset: int, count: int) -> tuple[int, bool]:
        self._ready += 1
        seconds = ROUND_SECONDS * min(1, THREADS / self._ready)
        try:
            return await trio.to_thread.run_sync(
                _send, outlet.fileno(), fd, self._pipes, offset, count, seconds, limiter=self._threads
            )
        except OSError as exc:
            if exc.errno in GONE:
                raise ClientGoneError(f"the client closed: {exc}") from exc
            raise SourceFailedError(f"the blob's file cannot be read at {offset}: {exc}") from exc
        finally:
            self._ready -= 1


def _send(out: int, fd: int, pipes: PipePool, offset: int, count: int, seconds: float) -> tuple[int, bool]:
    """Send up to `count` bytes of a file, for so many seconds at most.

    Returns:
        How many went, and whether the client has to be waited for.
    """
    ends_at = time.monotonic() + seconds
    sent = 0
    with pipes.lend() as pipe:
        while sent < count and time.monotonic() < ends_at:
            try:
                sent += _move(out, fd, pipe, offset + sent, count - sent)
            except BlockingIOError:
                # Never before a refusal: a corked socket holds bytes back, and may not count as writable.
                if sent < QUICK_BYTES or not _takes_more(out):
                    return sent, True
            except OSError:
                if sent:
                    break  # what went is counted first; the error shows again the next time
                raise
    return sent, False


def _takes_more(out: int) -> bool:
    client = select.poll()
    client.register(out, select.POLLOUT)
    return bool(client.poll(1000 * PATIENCE))


def _move(out: int, fd: int, pipe: Pipe, offset: int, count: int) -> int:
    """Send some bytes of a file through the pipe; without it where it is small, or a sandbox forbids that."""
    moved = None
    if pipe.is_useful:
        try:
            if not pipe.pending:
                pipe.pending = os.splice(fd, pipe.writer, min(count, pipe.capacity), offset_src=offset)
            moved = os.splice(pipe.reader, out, pipe.pending, flags=SPLICE_FLAGS)
            pipe.pending -= moved
        except OSError as exc:
            if exc.errno not in UNSUPPORTED_ERRNOS:
                raise
    if moved is None:
        moved = os.sendfile(out, fd, offset, min(count, PIECE))
    if not moved:
        raise OSError(errno.ENODATA, f"it ends {count} bytes early")
    return moved


POLL_INTERVAL: Final = 0.2
"""Seconds after which an ingest is looked at though its store heard of nothing: not every disk tells."""

GROWTH_TIMEOUT: Final = 20.0
"""Seconds without growth after which the answer ends; who reads has its own patience, and a shorter one."""


async def push_growing(
    outlet: Outlet,
    growing: PartialBlob,
    offset: int,
    count: int,
    *,
    files: FileSender,
    is_over: Callable[[int], bool],
) -> None:
    """Send bytes of a growing file as they come, and once no more come, all that are there.

    Args:
        outlet: where to
        growing: the file
        offset: of the first byte
        count: bytes
        files: sends what is there
        is_over: whether nobody need wait for more than so many bytes

    Raises:
        SourceFailedError: it was aborted, or has not grown for too long.
        ClientGoneError: the client closed.
        ClientStalledError: the client took nothing for too long.
    """
    stop = offset + count
    give_up_at = trio.current_time() + GROWTH_TIMEOUT
    while offset < stop:
        status = growing.poll()
        if status is None:
            raise SourceFailedError(f"the ingest was given up at {offset}")
        available = min(status.offset, stop) - offset
        if available <= 0:
            if is_over(status.offset):
                raise SourceFailedError(f"nobody sends more of the ingest than {status.offset} bytes")
            if trio.current_time() >= give_up_at:
                raise SourceFailedError(f"the ingest stands at {offset}")
            # Nothing is sent now, so nothing else would show it, and its place is wanted by others.
            outlet.check_open()
            with trio.move_on_after(POLL_INTERVAL):
                await growing.change()
            continue
        offset += await files.send(outlet, growing.fileno(), offset, available)
        give_up_at = trio.current_time() + GROWTH_TIMEOUT
