"""Handles requests to store extra image copies for `--min-copies`, and copies one image at a time."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, NoReturn

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.spares import Image, Priority
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.offer import Reply, decode_offer_untrusted
from spegel_gossip.replication.spares.room import Room
from spegel_gossip.util.series import start_at_zero

log = structlog.get_logger(__name__)

COPIES = Counter(
    "spegel_gossip_spare_copies",
    "Attempts to store a spare copy on this node.",
    ["outcome"],
)
start_at_zero(COPIES, outcome=("stored", "failed"))

OFFER_LIFETIME: Final = 30.0
"""Seconds after which a queued request to copy an image is dropped, unless the sender repeats it."""

MAX_QUEUED: Final = 256


@dataclass(eq=False, kw_only=True)
class SpareReceiver:
    room: Room
    copies_wanted: Callable[[Reference], int]

    is_used: Callable[[Image], Awaitable[bool]]
    """Returns whether any node holds the image for its own use."""

    retry_interval: float
    """Seconds for which requests to replicate an image are declined after an attempt to copy it failed."""

    is_paused: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        self._queue: dict[str, tuple[Image, Priority, float]] = {}
        """The images to copy, each with its request's expiry time. The first image is being copied."""
        self._has_offers = trio.Event()

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        reply = await self.consider(decode_offer_untrusted(request.body))
        await exchange.respond(reply.value, sealed=True)

    async def consider(self, image: Image) -> Reply:
        if self.copies_wanted(image.name) <= 1 or self.is_paused():
            return Reply.DECLINED
        if self.room.has(image):
            return Reply.ACCEPTED
        priority = Priority.USED if await self.is_used(image) else Priority.UNUSED
        if image.key not in self._queue and not self._can_take(image, priority):
            return Reply.DECLINED
        self._queue[image.key] = image, priority, trio.current_time() + OFFER_LIFETIME
        self._has_offers.set()
        return Reply.ACCEPTED

    async def run(self) -> NoReturn:
        while True:
            await self._has_offers.wait()
            self._has_offers = trio.Event()
            while self._queue:
                image, priority, expires_at = next(iter(self._queue.values()))
                if trio.current_time() < expires_at and not self.room.has(image):
                    await self._copy(image, priority)
                del self._queue[image.key]

    def _can_take(self, image: Image, priority: Priority) -> bool:
        return (
            len(self._queue) < MAX_QUEUED
            and not self.room.is_refused(image.manifest.digest)
            and self.room.store.fits([image, *(queued for queued, *_ in self._queue.values())], priority)
        )

    async def _copy(self, image: Image, priority: Priority) -> None:
        try:
            await self.room.add(image, priority)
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
