"""Sends blobs to clients.

All servers in the process share one `Pump`, so that their transfers share its threads and buffer limits.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Protocol

import trio

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import BlobReader, ContentStoreError, PartialBlob, is_committed
from spegel_gossip.interfaces.transfer import BlobStream, Buffers
from spegel_gossip.net.buffers import SendQueues
from spegel_gossip.net.channel import Channel
from spegel_gossip.net.http.head import HeaderFields
from spegel_gossip.net.http.limits import Permit
from spegel_gossip.net.streaming.delivery import (
    BodyWriter,
    ClientGoneError,
    ClientStalledError,
    Delivery,
    EndReason,
    SourceFailedError,
    Throttle,
)
from spegel_gossip.net.streaming.file_copy import FIRST_BYTES, FileSender, read_first
from spegel_gossip.net.streaming.page_cache import PageCacheEvictor
from spegel_gossip.net.streaming.relay import relay
from spegel_gossip.oci.range import ByteRange

PROGRESS_TIMEOUT = 20.0
"""Seconds without progress after which a transfer ends. containerd waits 1 to 5 minutes, and 1.6 forever."""


class Responder(Protocol):
    """The interface for streaming an HTTP response to containerd or to a peer."""

    async def start(
        self, status: int, headers: HeaderFields, *, content_length: int, first: bytes
    ) -> Channel:
        """Send the response headers and the first body bytes. Return the channel for the rest."""

    def finish(self, *, sent: int) -> None:
        """Record the number of body bytes sent."""


type BodyObserver = Callable[[BodyWriter], AbstractContextManager[object]]
"""A hook for measuring a transfer. The response body is sent inside the context manager that it returns."""

READ_CHUNK = 256 << 10
"""Bytes per read from a blob that has no file descriptor.

The value is within the 1 MiB that containerd's Read API sends at once.
"""

CLOSE_TIMEOUT = 1.0
"""Seconds allowed for closing a blob's file or peer stream, even if the transfer was cancelled."""


async def close_source(source: BlobReader | BlobStream, *, delivered: int = 0) -> None:
    """Close a blob's file or peer stream within `CLOSE_TIMEOUT`, even if the task was cancelled.

    `delivered` is the number of bytes that were sent to the client.
    """
    with trio.move_on_after(CLOSE_TIMEOUT, shield=True):
        if is_committed(source):
            await source.aclose()
        else:
            await source.aclose(delivered=delivered)


class Pump:
    """Sends blobs from files or peers to clients. Not thread-safe: use it from one event loop."""

    def __init__(
        self, *, progress_timeout: float = PROGRESS_TIMEOUT, drop_cache_above: int | None = None
    ) -> None:
        """Files of at least `drop_cache_above` bytes are evicted from the page cache as they are sent."""
        self._progress_timeout, self._drop_cache_above = progress_timeout, drop_cache_above
        self.active = 0
        """The number of transfers in progress."""
        self._queues = SendQueues()
        self._files = FileSender()

    async def respond(
        self,
        exchange: Responder,
        status: int,
        headers: HeaderFields,
        source: BlobReader | BlobStream,
        part: ByteRange,
        *,
        throttle: Throttle | None = None,
        permit: Permit | None = None,
        observer: BodyObserver = nullcontext,
    ) -> Delivery:
        """Send an HTTP response with a byte range of a blob, and close `source`.

        See `send` for the options.

        The first bytes go out with the headers. A small blob then needs only one write, and the client of a
        large blob does not time out while the transfer waits for a worker thread.

        Raises:
            OSError, BrokenResourceError: the client disconnected before the headers were sent.
        """
        channel = None
        try:
            first = _first_bytes(source, part)
            if throttle is not None:
                first = first[: throttle.turn]
                await throttle.take(len(first))
            channel = await exchange.start(status, headers, content_length=part.length, first=first)
        finally:
            if channel is None:
                await close_source(source)
        sent_with_headers, delivery = len(first), Delivery(0, EndReason.COMPLETE)
        del first  # hundreds of slow transfers would keep megabytes
        if sent_with_headers < part.length:
            delivery = await self.send(
                channel,
                source,
                part.start + sent_with_headers,
                part.length - sent_with_headers,
                observer=observer,
                throttle=throttle,
                permit=permit,
            )
        else:
            await close_source(source, delivered=sent_with_headers)
        exchange.finish(sent=sent_with_headers + delivery.moved)
        return replace(delivery, moved=sent_with_headers + delivery.moved)

    async def send(
        self,
        channel: Channel,
        source: BlobReader | BlobStream,
        offset: int,
        count: int,
        *,
        throttle: Throttle | None = None,
        permit: Permit | None = None,
        observer: BodyObserver = nullcontext,
    ) -> Delivery:
        """Send `count` bytes of a blob from `offset`, and close `source`.

        If the blob comes from a peer that fails or stalls, the transfer continues from another peer.
        `throttle` applies only to local content.
        """
        writer = self.writer(channel, throttle, permit)
        if not is_committed(source):
            work = partial(self._send_stream, writer, source, offset, count)
        elif (fd := source.fileno()) is not None:
            work = partial(self._send_file, writer, fd, offset, count)
        else:
            work = partial(self._send_buffered, writer, source, offset, count)
        try:
            with observer(writer):
                return await self.deliver(writer, work)
        finally:
            await close_source(source, delivered=writer.moved)

    async def send_part(
        self, writer: BodyWriter, source: BlobReader | PartialBlob, offset: int, count: int
    ) -> None:
        """Send a short range of a blob's file, within `deliver`."""
        fd, stop = source.fileno(), offset + count
        while fd is not None and offset < stop:
            offset += await self._files.send(writer, fd, offset, stop - offset)
        if fd is None and is_committed(source):
            await self._send_buffered(writer, source, offset, count)

    def evict(self, source: BlobReader) -> None:
        """Drop a blob from the page cache if it is as large as `drop_cache_above`."""
        if (fd := source.fileno()) is not None:
            PageCacheEvictor(fd, start=0, threshold=self._drop_cache_above).finish(source.size)

    def writer(self, channel: Channel, throttle: Throttle | None, permit: Permit | None = None) -> BodyWriter:
        return BodyWriter(
            channel,
            progress_timeout=self._progress_timeout,
            throttle=throttle,
            permit=permit,
            queues=self._queues,
        )

    async def deliver(self, writer: BodyWriter, work: Callable[[], Awaitable[None]]) -> Delivery:
        """Run `work`, which sends through `writer`, as an active transfer, and return how it ended."""
        self.active += 1
        try:
            with writer.budgeted():
                await work()
        except ClientGoneError as exc:
            return Delivery(writer.moved, EndReason.CLIENT_GONE, str(exc))
        except ClientStalledError as exc:
            return Delivery(writer.moved, EndReason.CLIENT_STALLED, str(exc))
        except SourceFailedError as exc:
            return Delivery(writer.moved, EndReason.SOURCE_FAILED, str(exc))
        finally:
            self.active -= 1
        return Delivery(writer.moved, EndReason.COMPLETE)

    async def _send_file(self, writer: BodyWriter, fd: int, offset: int, count: int) -> None:
        stop = offset + count
        # Include the bytes that were sent with the headers.
        read_from = max(0, offset - FIRST_BYTES)
        evictor = PageCacheEvictor(fd, start=read_from, threshold=self._drop_cache_above)
        while offset < stop:
            offset += await self._files.send(writer, fd, offset, stop - offset)
            evictor.sent(offset)
        evictor.finish(offset)

    async def _send_buffered(self, writer: BodyWriter, reader: BlobReader, offset: int, count: int) -> None:
        stop = offset + count
        while offset < stop:
            data, turn = b"", min(writer.turn(READ_CHUNK), writer.queue_limit, stop - offset)
            with trio.move_on_at(writer.deadline):
                try:
                    data = await reader.read_at(offset, turn)
                except ContentStoreError as exc:
                    raise SourceFailedError(str(exc)) from exc
            if not data:
                raise SourceFailedError(
                    f"the content store returned no data at offset {offset} of the blob, with "
                    f"{stop - offset} bytes remaining"
                )
            await writer.wait_for_bandwidth(len(data))
            await writer.write(data)
            offset += len(data)

    async def _send_stream(self, writer: BodyWriter, stream: BlobStream, offset: int, count: int) -> None:
        sent_before, writer.on_blocked = writer.moved, stream.blocked
        while (moved := writer.moved - sent_before) < count:
            try:
                segment = await stream.next_segment(offset + moved)
            except SpegelGossipError as exc:
                raise SourceFailedError(str(exc)) from exc
            if isinstance(segment, list):
                await writer.write(*_cut(segment, count - moved))
                continue
            writer.record_sent(0)  # the search for a source has its own timeout
            wanted = min(segment.length, count - moved)
            head = memoryview(segment.head)[:wanted]
            await writer.write(head)
            await relay(segment, writer, wanted - len(head))


def _cut(buffers: Buffers, limit: int) -> Iterator[memoryview]:
    """Yield the first `limit` bytes of some buffers."""
    for buffer in buffers:
        yield buffer[:limit]
        limit = max(0, limit - len(buffer))


def _first_bytes(source: BlobReader | BlobStream, part: ByteRange) -> bytes:
    """Return the first bytes of a range, if they are available without blocking."""
    if not is_committed(source):
        return source.head if len(source.head) == part.length else b""
    fd = source.fileno()
    return b"" if fd is None else read_first(fd, part.start, part.length)
