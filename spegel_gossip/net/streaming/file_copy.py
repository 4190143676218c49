"""Sends blob files to clients.

The event loop reads what is in the page cache. Worker threads read the rest, so that no disk blocks the loop.
"""

import os
from typing import Final

import trio

from spegel_gossip.net.channel import BATCH, Bytes
from spegel_gossip.net.streaming.delivery import BodyWriter, SourceFailedError
from spegel_gossip.net.streaming.page_cache import read_cached
from spegel_gossip.util.resources import run_in_thread

FIRST_BYTES: Final = 64 << 10
"""Maximum number of body bytes to send together with the response headers.

Only data that is already in the page cache is sent this way.
"""

THREADS: Final = 8
"""The number of worker threads that read files. At the limit, transfers wait in turn."""

MAX_READ: Final = 3 * BATCH
"""Maximum bytes that a thread reads at once. From 1 MiB on, each read would get its own memory mapping."""


def read_first(fd: int, offset: int, count: int) -> bytes:
    """Return up to `FIRST_BYTES` of a file range from the page cache, or b"" if the read would block."""
    return bytes(read_cached(fd, offset, memoryview(bytearray(min(count, FIRST_BYTES)))))


class FileSender:
    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(THREADS)
        self._buffer = memoryview(bytearray(BATCH))
        """Shared by all transfers, because each passes the bytes on before it yields."""

    async def send(self, writer: BodyWriter, fd: int, offset: int, available: int) -> int:
        """Send one turn's share of the `available` bytes from `offset`, and return the number sent.

        Raises:
            SourceFailedError: the file is unreadable or too short.
            ClientGoneError: the client disconnected.
            ClientStalledError: the client stopped reading.
        """
        # The queues share one budget, which so bounds the work in each iteration of the event loop.
        count = writer.turn(min(available, writer.queue_limit))
        await writer.wait_for_bandwidth(count)
        sent = 0
        while sent < count:
            data = read_cached(fd, offset + sent, self._buffer[: min(count - sent, writer.batch_size)])
            if not data:
                break
            writer.push(data)
            await writer.drain()
            sent += len(data)
        if not sent:
            await writer.write(read := await self._read(fd, offset, min(count, MAX_READ)))
            return len(read)
        if sent < available:
            await trio.lowlevel.checkpoint()
        return sent

    async def _read(self, fd: int, offset: int, count: int) -> Bytes:
        try:
            data = await run_in_thread(os.pread, fd, count, offset, limiter=self._threads)
        except OSError as exc:
            raise SourceFailedError(f"cannot read the blob file at offset {offset}: {exc}") from exc
        if not data:
            raise SourceFailedError(f"the blob file ends at offset {offset}, which is earlier than expected")
        return data
