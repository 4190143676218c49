"""Handles requests to store extra image copies for `--min-copies`.

Images are copied one at a time, and only from peers.
"""

from __future__ import annotations

import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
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
from spegel_gossip.interfaces.spares import Image, SpareStore
from spegel_gossip.interfaces.transfer import MAX_BACKGROUND_PAUSE, BlobFetcher, Segment
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.offer import Reply, decode_offer_untrusted
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

COPIES = Counter(
    "spegel_gossip_spare_copies",
    "Attempts to replicate an image to this node for --min-copies, by outcome.",
    ["outcome"],
)
COPIED_BYTES = Counter(
    "spegel_gossip_spare_copied_bytes", "Bytes downloaded from peers to replicate images for --min-copies."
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

REMOVAL_BACKOFF: Final = 1_800.0
"""Seconds for which this node declines to replicate an image that the mirror or the kubelet has evicted."""

READ_BYTES: Final = 512 * 1024
MAX_QUEUED: Final = 256
MAX_REFUSALS: Final = 4_096


@dataclass(eq=False, kw_only=True)
class Receiver:
    store: SpareStore
    fetcher: BlobFetcher
    copies_wanted: Callable[[Reference], int]
    retry_interval: float
    """Seconds for which requests to replicate an image are declined after an attempt to copy it failed."""

    prepare: Callable[[Image], Awaitable[None]]
    """A hook that runs before an image is copied to this node.

    The hook looks up when the original image was pulled or imported, so that this node advertises the same
    information for its copy.
    """

    on_wrong_blob: Callable[[Digest], None]

    def __post_init__(self) -> None:
        self._queue: dict[str, tuple[Image, float]] = {}
        """The images to copy, each with its request's expiry time. The first image is being copied."""
        self._has_offers = trio.Event()
        self._refused_until: BoundedTable[Digest, float] = BoundedTable(MAX_REFUSALS)
        self._pulled_at = -math.inf

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        await exchange.respond(self.consider(decode_offer_untrusted(request.body)).value, sealed=True)

    def consider(self, image: Image) -> Reply:
        if self._is_stored(image):
            return Reply.ACCEPTED if self.copies_wanted(image.name) > 1 else Reply.DECLINED
        if image.key not in self._queue and not self._can_take(image):
            return Reply.DECLINED
        self._queue[image.key] = image, trio.current_time() + OFFER_LIFETIME
        self._has_offers.set()
        return Reply.ACCEPTED

    def refuse(self, image: Image, seconds: float = REMOVAL_BACKOFF) -> None:
        """Decline requests to store a copy of this image, under any of its names, for the next `seconds`."""
        digest, until = image.manifest.digest, trio.current_time() + seconds
        self._refused_until[digest] = max(until, self._refused_until.get(digest, until))

    async def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, PartialChanged):
            self._pulled_at = trio.current_time()

    async def run(self) -> NoReturn:
        while True:
            await self._has_offers.wait()
            self._has_offers = trio.Event()
            while self._queue:
                image, expires_at = next(iter(self._queue.values()))
                if trio.current_time() < expires_at and not self._is_stored(image):
                    await self._copy(image)
                del self._queue[image.key]

    def _is_stored(self, image: Image) -> bool:
        local = self.store.images.get(image.key)
        return local is not None and local.is_complete

    def _can_take(self, image: Image) -> bool:
        return (
            self.copies_wanted(image.name) > 1
            and len(self._queue) < MAX_QUEUED
            and self._refused_until.get(image.manifest.digest, -math.inf) <= trio.current_time()
            and self.store.headroom(image, *(queued for queued, _ in self._queue.values())) >= 0
        )

    async def _copy(self, image: Image) -> None:
        try:
            await self.prepare(image)
            await self.store.add(image, self._read)
            if not self._is_stored(image):
                await self.store.remove(image)
                raise ContentStoreError(
                    "the copied image was deleted right after it was stored, or differs from the image "
                    "that the peer described"
                )
        except SpegelGossipError as exc:
            if isinstance(exc, ContentMismatchError):
                self.on_wrong_blob(exc.digest)
            self.refuse(image, self.retry_interval)
            COPIES.labels("failed").inc()
            log.warning(
                "cannot replicate an image to this node for --min-copies",
                image=str(image.name),
                reason=str(exc),
            )
        else:
            COPIES.labels("stored").inc()
            log.info("replicated an image to this node for --min-copies", image=str(image.name))

    async def _read(self, blob: Descriptor, offset: int) -> bytes:
        with trio.move_on_after(MAX_BACKGROUND_PAUSE):
            while trio.current_time() < self._pulled_at + QUIET_INTERVAL:  # noqa: ASYNC110 - the deadline moves
                await trio.sleep_until(self._pulled_at + QUIET_INTERVAL)
        if self.store.headroom() < 0:
            raise ContentStoreError(
                "this node has no room for image copies under its --min-free-space and --spare-budget limits"
            )
        data = bytearray()
        stream = await self.fetcher.open(blob.digest, start=offset, stop=min(offset + CHUNK_BYTES, blob.size))
        try:
            if stream.size != blob.size:
                raise ContentMismatchError(
                    blob.digest, f"the blob on {stream.source} has {stream.size} bytes instead of {blob.size}"
                )
            while offset + len(data) < stream.stop:
                data += await _read_segment(await stream.next_segment(offset + len(data)))
        finally:
            await stream.aclose(delivered=len(data))
        COPIED_BYTES.inc(len(data))
        return bytes(data)


async def _read_segment(segment: Segment) -> bytearray:
    """Read a range of a blob from a peer's socket. The result is short if the peer fails or stalls."""
    data = bytearray(segment.head)
    with suppress(OSError, trio.TooSlowError):
        while len(data) < segment.length:
            with trio.fail_after(segment.stall_timeout):
                await trio.lowlevel.wait_readable(segment.fileno())
            if not (received := os.read(segment.fileno(), min(READ_BYTES, segment.length - len(data)))):
                break
            data += received
    return data
