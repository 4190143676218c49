"""Lets clients and peers read a blob while containerd is storing it."""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from spegel_gossip.interfaces.content import BlobReader, ContentStoreError, PartialBlob
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.pods.feeds import Feed
from spegel_gossip.stores.containerd.copies.ingest import CopyIngest
from spegel_gossip.swarm.schedule import SLACK
from spegel_gossip.util.resources import run_in_thread

STORE_TIMEOUT: Final = SLACK
"""Seconds for which a reader waits for containerd or its disk. It then downloads the rest by itself."""

WRITE_BYTES: Final = 1 << 20


class Arrival:
    """One blob of a base that is being stored."""

    def __init__(self, blob: Descriptor) -> None:
        self.blob = blob
        self.wanted = trio.Event()
        self.ended = trio.Event()
        self.written = 0
        self._ingest: CopyIngest | None = None
        self._is_waiting_for_feed = False
        self._changed = trio.lowlevel.ParkingLot()

    async def fill(self, ingest: CopyIngest, feed: Feed) -> None:
        """Write the whole blob. The caller commits it."""
        self._ingest = ingest
        while ingest.offset < self.blob.size:
            self._update(is_waiting_for_feed=True)
            data = await feed.read(WRITE_BYTES)
            self._update(is_waiting_for_feed=False)
            await ingest.write(data)
            self.written = ingest.offset
        self._update(is_waiting_for_feed=False)

    def end(self) -> None:
        self._ingest = None
        self.ended.set()
        self._changed.unpark_all()

    async def wait_for(self, offset: int, *, store_timeout: float) -> bool:
        """Return True once the byte at `offset` is written, or False if it is not worth waiting for."""
        self.wanted.set()
        while self.written <= offset and not self.ended.is_set():
            if self._is_waiting_for_feed:
                await self._changed.park()
                continue
            with trio.move_on_after(store_timeout) as waiting:
                await self._changed.park()
            if waiting.cancelled_caught:
                return False
        return self.written > offset

    def open(self) -> PartialBlob | None:
        """Open the growing file, which a commit renames."""
        return None if self._ingest is None else self._ingest.open()

    def _update(self, *, is_waiting_for_feed: bool) -> None:
        self._is_waiting_for_feed = is_waiting_for_feed
        self._changed.unpark_all()


class ArrivingBlob:
    """A `BlobReader` for one response, which reads in order and waits for each byte.

    It reads the growing file, and then the committed blob. If the blob is not being stored, or no longer, it
    reads a feed of its own. So a full disk or a dead containerd fails no build.
    """

    def __init__(
        self,
        size: int,
        arrival: Arrival | None,
        *,
        open_stored: Callable[[], Awaitable[BlobReader | None]],
        open_feed: Callable[[int], Feed] | None,
        store_timeout: float,
    ) -> None:
        """`open_feed` takes an offset. A peer's response has none, because the peer has its own sources."""
        self.size = size
        self._arrival = arrival
        self._open_stored, self._open_feed = open_stored, open_feed
        self._store_timeout = store_timeout
        self._file: PartialBlob | BlobReader | None = None
        self._feed: Feed | None = None
        self._ahead = b""

    def fileno(self) -> None:
        """Return None, because the file may still be too short."""

    async def begin(self, offset: int, *, wait: float) -> None:
        """Wait for the first byte while the request can still be declined, or raise `ContentStoreError`."""
        with trio.move_on_after(wait):
            if offset < self.size:
                self._ahead = await self.read_at(offset, 1)
            return
        raise ContentStoreError(f"no byte has arrived within {wait:g} s")

    async def read_at(self, offset: int, length: int) -> bytes:
        if self._ahead:
            data, self._ahead = self._ahead, b""
            return data
        if self._arrival is not None:
            if data := await self._read_file(self._arrival, offset, length):
                return data
            await self._close_file()
        if self._feed is None:
            if self._open_feed is None:
                raise ContentStoreError("this node has stopped storing the blob")
            self._feed = self._open_feed(offset)
        return await self._feed.read(length)

    async def aclose(self) -> None:
        if self._feed is not None:
            self._feed.close()
        await self._close_file()

    async def _read_file(self, arrival: Arrival, offset: int, length: int) -> bytes:
        if not await arrival.wait_for(offset, store_timeout=self._store_timeout):
            return b""
        if self._file is None:
            self._file = arrival.open()
        if self._file is None:
            with trio.move_on_after(self._store_timeout):
                await arrival.ended.wait()
                self._file = await self._open_stored()
        if self._file is not None and (descriptor := self._file.fileno()) is not None:
            with suppress(OSError):
                return await run_in_thread(
                    os.pread, descriptor, min(length, arrival.written - offset), offset
                )
        return b""

    async def _close_file(self) -> None:
        file, self._file, self._arrival = self._file, None, None
        if file is not None:
            await file.aclose()
