"""Moves blob bytes to clients' sockets, in turns.

One pump for the whole process, because all transfers stand in one line, whichever server they belong to.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import trio

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.net.http.places import Place
from spegel_gossip.net.splice.delivery import (
    ClientGoneError,
    ClientStalledError,
    Delivery,
    Ending,
    Outlet,
    SourceFailedError,
    Throttle,
)
from spegel_gossip.net.splice.file_copy import FIRST_BYTES, FileSender, push_growing, read_first
from spegel_gossip.net.splice.page_cache import CacheRelease
from spegel_gossip.net.splice.pipes import PipePool
from spegel_gossip.net.splice.socket_copy import SocketCopier
from spegel_gossip.oci.range import ByteRange
from spegel_gossip.stores.content import BlobReader, ContentStoreError, PartialBlob, is_committed
from spegel_gossip.transfer.interface import BlobStream, Segment


@dataclass(frozen=True, slots=True, kw_only=True)
class PumpConfig:
    """Settings of the pump."""

    progress_timeout: float = 20.0
    """Seconds without any progress after which a transfer is given up.

    Well below containerd's own patience (1 to 5 minutes, and none in 1.6).
    """

    drop_cache_above: int | None = None
    """Bytes from which on a file's pages are dropped from the page cache once sent; None for never."""

    def __post_init__(self) -> None:
        """Check the bounds."""
        if self.progress_timeout <= 0:
            raise ConfigError(f"progress_timeout must be > 0 seconds, got {self.progress_timeout}")
        if self.drop_cache_above is not None and self.drop_cache_above < 0:
            raise ConfigError(f"drop_cache_above must not be negative, got {self.drop_cache_above}")


class Answering(Protocol):
    """A request that can be answered with a blob: `Exchange`, and what peers' requests make of it."""

    async def start(
        self, status: int, headers: Mapping[str, str], *, content_length: int, first: bytes
    ) -> trio.socket.SocketType:
        """Send the head of an answer and the first bytes of its body; return the socket for the rest."""

    def finish(self, *, sent: int) -> None:
        """Say how many bytes of the body went out."""


Observer = Callable[[Outlet], AbstractContextManager[object]]
"""Entered while a body is sent, to measure it."""

READ_CHUNK = 256 << 10
"""Bytes per `read_at` where a blob has no descriptor; containerd's Read sends 1 MiB messages at most."""

CLOSE_TIMEOUT = 1.0
"""Seconds a source gets to close when the transfer itself was cancelled."""


async def close_source(source: BlobReader | BlobStream, *, delivered: int = 0) -> None:
    """Close what a body came from, within a second even in a cancelled scope."""
    with trio.move_on_after(CLOSE_TIMEOUT, shield=True):
        if is_committed(source):
            await source.aclose()
        else:
            await source.aclose(delivered=delivered)


class Pump:
    """Sends blobs. Made once per process; belongs to the loop it runs on."""

    def __init__(
        self,
        config: PumpConfig | None = None,
        *,
        make_copier: Callable[[PipePool], SocketCopier] = SocketCopier,
    ) -> None:
        """Start with no transfer under way."""
        self._config = config or PumpConfig()
        self._idle = trio.Event()
        self._idle.set()
        self._under_way = 0
        self._pipes = PipePool()
        self._files = FileSender(self._pipes)
        self._socket_copier = make_copier(self._pipes)

    @property
    def is_zero_copy(self) -> bool:
        """Whether bytes from other nodes can pass within the kernel here."""
        return self._socket_copier.can_splice

    @property
    def active(self) -> int:
        """Transfers under way."""
        return self._under_way

    async def wait_idle(self) -> None:
        """Return once no transfer is under way."""
        while self._under_way:
            await self._idle.wait()

    async def answer(
        self,
        exchange: Answering,
        status: int,
        headers: Mapping[str, str],
        source: BlobReader | BlobStream,
        part: ByteRange,
        *,
        throttle: Throttle | None = None,
        place: Place | None = None,
        observer: Observer = nullcontext,
    ) -> Delivery:
        """Answer a request with a part of a blob, and close the source; the rest is as for `send`.

        Its first bytes leave together with the head: all of a small one, and of a large one so many that
        nobody takes this node for silent while others have their turn.

        Raises:
            OSError, BrokenResourceError: the client left before the head of the answer.
        """
        sock = None
        try:
            first = _at_hand(source, part)
            if throttle is not None:
                first = first[: throttle.turn]
                await throttle.take(len(first))
            sock = await exchange.start(status, headers, content_length=part.length, first=first)
        finally:
            if sock is None:
                await close_source(source)
        begun, delivery = len(first), Delivery(0, Ending.COMPLETE)
        if begun < part.length:
            delivery = await self.send(
                sock,
                source,
                part.start + begun,
                part.length - begun,
                observer=observer,
                throttle=throttle,
                place=place,
            )
        else:
            await close_source(source, delivered=begun)
        exchange.finish(sent=begun + delivery.moved)
        return replace(delivery, moved=begun + delivery.moved)

    async def send(
        self,
        sock: trio.socket.SocketType,
        source: BlobReader | BlobStream,
        offset: int,
        count: int,
        *,
        throttle: Throttle | None = None,
        place: Place | None = None,
        observer: Observer = nullcontext,
    ) -> Delivery:
        """Send `count` bytes of a blob from `offset`, and close the source.

        Where other nodes send them, a source that ends short or stalls is replaced by the next one,
        within the same body. The socket must stay open until this returns: a worker thread may be using
        its descriptor. A `throttle` bounds what is sent from the local store. A client that takes nothing may
        lose its `place`.
        """
        outlet = self._outlet(sock, throttle, place)
        if not is_committed(source):
            work = partial(self._push_stream, outlet, source, offset, count)
        elif (fd := source.fileno()) is not None:
            work = partial(self._push_file, outlet, fd, offset, count)
        else:
            work = partial(self._push_reads, outlet, source, offset, count)
        try:
            with observer(outlet):
                return await self._deliver(outlet, work)
        finally:
            await close_source(source, delivered=outlet.moved)

    async def send_growing(
        self,
        sock: trio.socket.SocketType,
        growing: PartialBlob,
        offset: int,
        count: int,
        *,
        is_over: Callable[[int], bool] = lambda _offset: False,
        throttle: Throttle | None = None,
        observer: Observer = nullcontext,
    ) -> Delivery:
        """Send `count` bytes from `offset` of a blob that is still arriving, as they arrive, and close it.

        It ends short where `is_over` says that no more than so many bytes are to be waited for.
        """
        outlet = self._outlet(sock, throttle)
        try:
            work = partial(
                push_growing,
                outlet,
                growing,
                offset,
                count,
                files=self._files,
                is_over=is_over,
            )
            with observer(outlet):
                return await self._deliver(outlet, work)
        finally:
            with trio.move_on_after(CLOSE_TIMEOUT, shield=True):
                await growing.aclose()

    def close(self) -> None:
        """Release the idle pipes."""
        self._pipes.close()

    def _outlet(
        self, sock: trio.socket.SocketType, throttle: Throttle | None, place: Place | None = None
    ) -> Outlet:
        return Outlet(
            sock,
            progress_timeout=self._config.progress_timeout,
            throttle=throttle,
            place=place,
            count_transfers=lambda: self.active,
        )

    async def _deliver(self, outlet: Outlet, work: Callable[[], Awaitable[None]]) -> Delivery:
        self._under_way += 1
        if self._idle.is_set():
            self._idle = trio.Event()
        try:
            await work()
        except ClientGoneError as exc:
            return Delivery(outlet.moved, Ending.CLIENT_GONE, str(exc))
        except ClientStalledError as exc:
            return Delivery(outlet.moved, Ending.CLIENT_STALLED, str(exc))
        except SourceFailedError as exc:
            return Delivery(outlet.moved, Ending.SOURCE_FAILED, str(exc))
        finally:
            self._under_way -= 1
            if not self._under_way:
                self._idle.set()
        return Delivery(outlet.moved, Ending.COMPLETE)

    async def _push_file(self, outlet: Outlet, fd: int, offset: int, count: int) -> None:
        stop = offset + count
        # What left with the head was read as well.
        read_from = max(0, offset - FIRST_BYTES)
        release = CacheRelease(fd, start=read_from, threshold=self._config.drop_cache_above)
        with outlet.whole_segments():
            while offset < stop:
                offset += await self._files.send(outlet, fd, offset, stop - offset)
                release.sent(offset)
        release.finish(offset)

    async def _push_reads(self, outlet: Outlet, reader: BlobReader, offset: int, count: int) -> None:
        stop = offset + count
        while offset < stop:
            data = b""
            with trio.move_on_at(outlet.give_up_at):
                try:
                    data = await reader.read_at(offset, min(outlet.turn(READ_CHUNK), stop - offset))
                except ContentStoreError as exc:
                    raise SourceFailedError(str(exc)) from exc
            if not data:
                raise SourceFailedError(f"the store gave no bytes at {offset}, {stop - offset} bytes early")
            await outlet.permit(len(data))
            await outlet.write(data)
            offset += len(data)

    async def _push_stream(self, outlet: Outlet, stream: BlobStream, offset: int, count: int) -> None:
        begun_at = outlet.moved
        while (moved := outlet.moved - begun_at) < count:
            segment = await self._next_segment(outlet, stream, offset + moved)
            wanted = min(segment.length, count - moved)
            head = memoryview(segment.head)[:wanted]
            await outlet.write(head)
            await self._socket_copier.move(segment, outlet, wanted - len(head))

    async def _next_segment(self, outlet: Outlet, stream: BlobStream, offset: int) -> Segment:
        with trio.move_on_at(outlet.give_up_at):
            try:
                return await stream.next_segment(offset)
            except SpegelGossipError as exc:
                raise SourceFailedError(str(exc)) from exc
        raise SourceFailedError(f"no source took over at {offset} in time")


def _at_hand(source: BlobReader | BlobStream, part: ByteRange) -> bytes:
    """Return the first bytes of a part of a blob, as far as they are in memory."""
    if not is_committed(source):
        return source.head if len(source.head) == part.length else b""
    fd = source.fileno()
    return b"" if fd is None else read_first(fd, part.start, part.length)
