"""Sends complete and still downloading files to sockets. Threads keep disk waits off the event loop."""

from __future__ import annotations

import errno
import os
import select
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from spegel_gossip.net.http.connection import DISCONNECT_ERRNOS
from spegel_gossip.net.splice.delivery import ClientGoneError, Outlet, SourceFailedError
from spegel_gossip.net.splice.pipes import SPLICE_FLAGS, UNSUPPORTED_ERRNOS, Pipe, PipePool
from spegel_gossip.stores.content import PartialBlob

FIRST_BYTES: Final = 64 << 10
"""Bytes sent together with the response headers, if they are in the page cache."""


def read_first(fd: int, offset: int, count: int) -> bytes:
    """Return the first bytes of a file range, or none if reading them would block."""
    data = bytearray(min(count, FIRST_BYTES))
    try:
        found = os.preadv(fd, [data], offset, os.RWF_NOWAIT)
    except OSError:
        return b""  # not cached, or the file system lacks RWF_NOWAIT
    return bytes(data[:found])


THREADS: Final = 8
"""The number of worker threads that send files. If there are more transfers, they take turns."""

ROUND_SECONDS: Final = 0.1
"""Seconds within which every transfer gets a turn on a worker thread. Also the maximum length of a turn."""

FAST_CLIENT_BYTES: Final = 256 << 10
"""Bytes that a client must accept in one turn to count as fast.

When a socket is full, the worker thread waits for a fast client, and the event loop waits for a slow client.
"""

FAST_CLIENT_TIMEOUT: Final = 0.002
"""Seconds that a worker thread waits for a fast client. A client at 1 GB/s needs half of this."""

MAX_SENDFILE_BYTES: Final = 1 << 20
"""Maximum bytes per sendfile call, so that a turn ends on time even with a fast client."""

MAX_INLINE_BYTES: Final = 2 << 20
"""Maximum size of newly written data that is sent from the event loop. A thread switch would cost more."""


class FileSender:
    """Sends files to sockets. The transfers take turns on a limited number of worker threads."""

    def __init__(self, pipes: PipePool) -> None:
        self._pipes = pipes
        self._threads = trio.CapacityLimiter(THREADS)
        self._ready = 0
        """Transfers that are using or waiting for a thread."""

    async def send(
        self, outlet: Outlet, fd: int, offset: int, available: int, *, is_fresh: bool = False
    ) -> int:
        """Send up to `available` bytes from `offset`, and return the number sent.

        `is_fresh` means that the bytes were just written, so reading them is unlikely to wait for the disk.

        Raises:
            SourceFailedError: the file is unreadable or too short.
            ClientGoneError: the client disconnected.
            ClientStalledError: the client stopped reading.
        """
        count = outlet.turn(available)
        await outlet.permit(count)
        while True:
            sent, is_full = await self._take_turn(outlet, fd, offset, count, is_fresh=is_fresh)
            outlet.record_sent(sent)
            if is_full:
                await outlet.wait_writable()
            if sent:
                return sent

    async def _take_turn(
        self, outlet: Outlet, fd: int, offset: int, count: int, *, is_fresh: bool
    ) -> tuple[int, bool]:
        self._ready += 1
        seconds = ROUND_SECONDS * min(1, THREADS / self._ready)
        try:
            if is_fresh and count <= MAX_INLINE_BYTES and self._ready <= THREADS:
                await trio.lowlevel.checkpoint()
                if sent := _send_cached(outlet.fileno(), fd, offset, count):
                    return sent, sent < count
            return await trio.to_thread.run_sync(
                _send, outlet.fileno(), fd, self._pipes, offset, count, seconds, limiter=self._threads
            )
        except OSError as exc:
            if exc.errno in DISCONNECT_ERRNOS:
                raise ClientGoneError(f"the client disconnected: {exc}") from exc
            raise SourceFailedError(f"cannot read the blob file at offset {offset}: {exc}") from exc
        finally:
            self._ready -= 1


def _send(out: int, fd: int, pipes: PipePool, offset: int, count: int, seconds: float) -> tuple[int, bool]:
    """Send up to `count` bytes within `seconds`. Return the number sent, and whether the socket is full."""
    ends_at = time.monotonic() + seconds
    sent = 0
    with pipes.lend() as pipe:
        while sent < count and time.monotonic() < ends_at:
            try:
                sent += _move(out, fd, pipe, offset + sent, count - sent)
            except BlockingIOError:
                # Poll only after EAGAIN: a corked socket holds bytes back and may not report as writable.
                if sent < FAST_CLIENT_BYTES or not _becomes_writable(out):
                    return sent, True
            except OSError:
                if sent:
                    break  # report the progress first; the next call hits the error again
                raise
    return sent, False


def _send_cached(out: int, fd: int, offset: int, count: int) -> int:
    """Send a file range if both of its ends are in the page cache, and return the number of bytes sent."""
    if read_first(fd, offset, 1) and read_first(fd, offset + count - 1, 1):
        with suppress(BlockingIOError):
            return os.sendfile(out, fd, offset, count)
    return 0


def _becomes_writable(out: int) -> bool:
    client = select.poll()
    client.register(out, select.POLLOUT)
    return bool(client.poll(1000 * FAST_CLIENT_TIMEOUT))


def _move(out: int, fd: int, pipe: Pipe, offset: int, count: int) -> int:
    """Splice part of a file. Fall back to sendfile if the pipe is small or splice is unavailable."""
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
        moved = os.sendfile(out, fd, offset, min(count, MAX_SENDFILE_BYTES))
    if not moved:
        raise OSError(errno.ENODATA, f"the file ends {count} bytes early")
    return moved


POLL_INTERVAL: Final = 0.2
"""Seconds between size checks of a downloading blob, for file systems without change notifications."""

GROWTH_TIMEOUT: Final = 20.0
"""Seconds without new bytes in a downloading blob after which the response ends. Peers time out sooner."""


async def push_growing(
    outlet: Outlet,
    growing: PartialBlob,
    offset: int,
    count: int,
    *,
    files: FileSender,
    is_over: Callable[[int], bool],
) -> None:
    """Send `count` bytes from `offset` of a blob that is still downloading (an ingest), as they arrive.

    `is_over(size)` returns whether the ingest will not grow beyond `size`.

    Raises:
        SourceFailedError: the ingest was aborted or stopped growing.
        ClientGoneError: the client disconnected.
        ClientStalledError: the client stopped reading.
    """
    stop = offset + count
    deadline = trio.current_time() + GROWTH_TIMEOUT
    while offset < stop:
        status = growing.poll()
        if status is None:
            raise SourceFailedError(f"the ingest was aborted at offset {offset}")
        available = min(status.offset, stop) - offset
        if available <= 0:
            if is_over(status.offset):
                raise SourceFailedError(f"the ingest lost its source after {status.offset} bytes")
            if trio.current_time() >= deadline:
                raise SourceFailedError(f"the ingest stalled at offset {offset}")
            # Without a write, a disconnect would go unnoticed and keep the connection slot occupied.
            outlet.check_open()
            with trio.move_on_after(POLL_INTERVAL):
                await growing.change()
            continue
        offset += await files.send(outlet, growing.fileno(), offset, available, is_fresh=True)
        deadline = trio.current_time() + GROWTH_TIMEOUT
