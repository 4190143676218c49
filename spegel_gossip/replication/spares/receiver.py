"""Handles requests to store extra image copies for `--min-copies`, and makes those copies and the warm ones.

One packed and one warm image are copied at a time, so that neither kind waits for the other. Bytes come only
from peers.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, NoReturn

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import (
    ContentEvent,
    ContentMismatchError,
    ContentStoreError,
    PartialChanged,
)
from spegel_gossip.interfaces.spares import Image, ReadChunk, SpareStore, UnpackingSpaceError
from spegel_gossip.interfaces.transfer import MAX_BACKGROUND_PAUSE, RangeFetcher
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.offer import Reply, decode_offer_untrusted
from spegel_gossip.replication.spares.room import Priority, Room

log = structlog.get_logger(__name__)

COPIES = Counter(
    "spegel_gossip_spare_copies",
    "Attempts to replicate an image to this node for --min-copies, by outcome.",
    ["outcome"],
)
COPIED_BYTES = Counter(
    "spegel_gossip_spare_copied_bytes", "Bytes downloaded from peers for spare copies and warm images."
)

CHUNK_BYTES: Final = 4 * 1024 * 1024
"""The number of bytes per range request when replicating a blob.

A peer serves only a few requests at once. Replication pauses between requests, so that it does not occupy the
peer while paused.
"""

QUIET_INTERVAL: Final = 1.0
"""Seconds without download activity in the local containerd before paused image replication resumes."""

OFFER_LIFETIME: Final = 30.0
"""Seconds after which a queued request to copy an image is dropped, unless the sender repeats it."""

MAX_QUEUED: Final = 256

_NO_ROOM: Final = (
    "this node has no room for the image: free up disk space or inodes, raise --spare-budget, "
    "or lower --min-free-space"
)


@dataclass(frozen=True, slots=True)
class _Copy:
    image: Image
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)


@dataclass(eq=False, kw_only=True)
class SpareReceiver:
    store: SpareStore
    room: Room
    fetcher: RangeFetcher
    copies_wanted: Callable[[Reference], int]

    is_used: Callable[[Image], Awaitable[bool]]
    """Returns whether any node holds the image for its own use."""

    retry_interval: float
    """Seconds for which requests to replicate an image are declined after an attempt to copy it failed."""

    prepare: Callable[[Image], Awaitable[None]]
    """Looks up when the original was pulled or imported, so that this node advertises its copy alike."""

    on_wrong_blob: Callable[[Digest], None]
    is_paused: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        self._queue: dict[str, tuple[Image, Priority, float]] = {}
        """The images to copy, each with its request's expiry time. The first image is being copied."""
        self._has_offers = trio.Event()
        self._copies: list[_Copy] = []
        self._pulled_at = -math.inf

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        reply = await self.consider(decode_offer_untrusted(request.body))
        await exchange.respond(reply.value, sealed=True)

    async def consider(self, image: Image) -> Reply:
        if self.copies_wanted(image.name) <= 1 or self.is_paused():
            return Reply.DECLINED
        if self._is_stored(image):
            return Reply.ACCEPTED
        priority = Priority.USED if await self.is_used(image) else Priority.UNUSED
        if image.key not in self._queue and not self._can_take(image, priority):
            return Reply.DECLINED
        self._queue[image.key] = image, priority, trio.current_time() + OFFER_LIFETIME
        self._has_offers.set()
        return Reply.ACCEPTED

    async def give_way(self, size: int) -> None:
        """Abandon copies and delete spares, as far as a pull of `size` bytes needs their space."""
        for copy in sorted(self._copies, key=lambda copy: not copy.image.is_warm):
            if self.room.lacks_room(copy.image, [one.image for one in self._copies], size):
                copy.scope.cancel()
                await copy.ended.wait()
        await self.room.enforce_limits(size)

    async def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, PartialChanged):
            self._pulled_at = trio.current_time()

    async def run(self) -> NoReturn:
        while True:
            await self._has_offers.wait()
            self._has_offers = trio.Event()
            while self._queue:
                image, priority, expires_at = next(iter(self._queue.values()))
                if trio.current_time() < expires_at and not self._is_stored(image):
                    await self._copy(image, priority)
                del self._queue[image.key]

    def _is_stored(self, image: Image) -> bool:
        local = self.store.images.get(image.key)
        return local is not None and (local.is_complete or image.is_warm)

    def _can_take(self, image: Image, priority: Priority) -> bool:
        return (
            len(self._queue) < MAX_QUEUED
            and not self.room.is_refused(image.manifest.digest)
            and self.room.fits([image, *(queued for queued, *_ in self._queue.values())], priority)
        )

    async def _copy(self, image: Image, priority: Priority) -> None:
        try:
            await self.copy(image, priority, self.read)
        except SpegelGossipError as exc:
            self.room.refuse(image, self.retry_interval)
            COPIES.labels("failed").inc()
            log.warning(
                "cannot replicate an image to this node for --min-copies",
                image=str(image.name),
                reason=str(exc),
            )
        else:
            COPIES.labels("stored").inc()
            log.info("replicated an image to this node for --min-copies", image=str(image.name))

    async def copy(self, image: Image, priority: Priority, read: ReadChunk) -> None:
        """Store an image as a spare. No other copy of its kind may be running.

        Raises:
            SpegelGossipError: there is no room, no peer sends a blob, or the store fails.
        """
        if not self.room.fits([image], priority):
            raise ContentStoreError(_NO_ROOM)
        self._copies.append(copy := _Copy(image))
        try:
            with copy.scope:
                await self.prepare(image)
                await self.room.make_for(image, priority)
                await self.store.add(image, read)
        except ContentMismatchError as exc:
            self.on_wrong_blob(exc.digest)
            raise
        except UnpackingSpaceError:
            self.room.refuse(image)  # Each attempt would fill the disk up to the floor.
            raise
        finally:
            self._copies.remove(copy)
            copy.ended.set()
        if copy.scope.cancelled_caught:
            raise ContentStoreError("a pull needs the disk space")
        if not self._is_stored(image):
            await self.store.remove(image)
            raise ContentStoreError(
                "the copied image was deleted right after it was stored, or differs from the image "
                "that the peer described"
            )

    async def read(self, blob: Descriptor, offset: int) -> bytes:
        """Read a chunk of a blob from peers, after a pause if this node is pulling. This is a `ReadChunk`."""
        with trio.move_on_after(MAX_BACKGROUND_PAUSE):
            while trio.current_time() < self._pulled_at + QUIET_INTERVAL:  # noqa: ASYNC110 - the deadline moves
                await trio.sleep_until(self._pulled_at + QUIET_INTERVAL)
        if self.is_paused():
            raise ContentStoreError("the mirror is paused")
        if self.store.headroom() < 0:
            raise ContentStoreError(_NO_ROOM)
        stop = min(offset + CHUNK_BYTES, blob.size)
        data, size = await self.fetcher.read(blob.digest, start=offset, stop=stop)
        if size != blob.size:
            raise ContentMismatchError(blob.digest, f"a peer's copy has {size} bytes instead of {blob.size}")
        COPIED_BYTES.inc(len(data))
        return data
