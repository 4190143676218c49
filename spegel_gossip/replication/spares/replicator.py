"""Enforces `--min-copies` for local images: asks peers to store missing copies, and deletes surplus ones."""

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NoReturn

import trio
from prometheus_client import Gauge

from spegel_gossip.interfaces.content import ContentEvent, ContentStoreError, PartialChanged
from spegel_gossip.interfaces.spares import Image, LocalImage, Priority, SpareStore, is_same_listing
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.census import Census
from spegel_gossip.replication.spares.offer import Reply
from spegel_gossip.replication.spares.placement import Placement, Zones
from spegel_gossip.replication.spares.receiver import SpareReceiver
from spegel_gossip.replication.spares.room import KUBELET_REMEDY, Room
from spegel_gossip.util.concurrency import map_concurrently
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.wakeups import sleep_until_beat

UNDER_REPLICATED = Gauge(
    "spegel_gossip_under_replicated_images",
    "Images with fewer complete copies than the setting `--min-copies` requires. Each image is counted by "
    "only one node.",
)

REPLICATION_INTERVAL: Final = 1.0

MAX_REVIEWS: Final = 16
"""Maximum number of images that are checked concurrently for missing or surplus replicas."""

MAX_TARGETS: Final = 4
"""Maximum number of peers that copy images at this node's request at the same time."""

PROBE_INTERVAL: Final = 600.0
"""Seconds between checks of whether an unavailable upstream registry has recovered.

While a registry is down, its images cannot be pulled again, so even expired replicas of them are kept.
"""


@dataclass(slots=True)
class _Tracked:
    local: LocalImage
    placement: Placement
    review_at: float = -math.inf
    pending: set[str] = field(default_factory=set)
    """Members that agreed to store a copy of the image and are still copying it."""

    declined_until: dict[str, float] = field(default_factory=dict)


@dataclass(eq=False, kw_only=True)
class Replicator:
    node: str
    store: SpareStore
    census: Census
    receiver: SpareReceiver
    room: Room
    copies_wanted: Callable[[Reference], int]
    delay: float
    ttl: float
    zones: Callable[[], Zones]
    send_offer: Callable[[str, Image], Awaitable[Reply]]

    is_passive: Callable[[str], bool]
    """Returns whether the named member is known to run without `--min-copies`."""

    is_registry_up: Callable[[Reference], Awaitable[bool]]

    adopt_name: Callable[[Image], Awaitable[None]]
    """Makes this node advertise the name-to-digest mapping of a replicated image.

    The name then still resolves after the node that originally pulled the image is gone.
    """

    is_paused: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        self._tracked: dict[str, _Tracked] = {}
        self._listing: list[LocalImage] | None = None
        self._refresh_at = -math.inf
        self._down_at: dict[str, float] = {}
        """The time of the last failed probe of each registry."""
        self._idle_interval = 2 * self.delay
        self._busy_interval = self.delay / 6

    async def on_content(self, event: ContentEvent) -> None:
        if not isinstance(event, PartialChanged):
            self._refresh_at = -math.inf

    async def run(self) -> NoReturn:
        while True:
            with suppress(ContentStoreError):  # The store reports its own outages.
                await self._track_images()
                await self._review_due()
            UNDER_REPLICATED.set(len(self._under_replicated()))
            await sleep_until_beat(REPLICATION_INTERVAL)

    def findings(self) -> Iterator[Finding]:
        yield from self.room.findings(Check.COPIES)
        now = trio.current_time()
        if names := [
            str(one.local.image.name) for one in self._tracked.values() if one.placement.is_backing_off(now)
        ]:
            yield Check.COPIES.warn(
                f"nodes keep losing their new spares of {format_names(names)}, so copying is suspended",
                KUBELET_REMEDY,
            )
        if names := self._under_replicated():
            yield Check.COPIES.warn(
                f"some images have fewer copies than --min-copies: {format_names(sorted(set(names)))}",
                "if the warning persists, check that enough nodes have disk space within --spare-budget "
                "and --min-free-space",
            )
        else:
            yield Check.COPIES.ok("this node found no images with fewer copies than --min-copies")

    def _under_replicated(self) -> list[str]:
        now = trio.current_time()
        return [
            str(tracked.local.image.name)
            for tracked in self._tracked.values()
            if 0 < len(tracked.placement.copies.complete) < tracked.placement.wanted
            and tracked.placement.is_coordinator(now)
        ]

    async def _track_images(self) -> None:
        now = trio.current_time()
        if now >= self._refresh_at:
            self._refresh_at = now + self._idle_interval
            await self.store.refresh()
        listing = list(self.store.images.values())
        if is_same_listing(self._listing, listing):
            return
        images = {one.image.key: one for one in listing if not (one.image.is_warm or one.image.is_base)}
        for key in self._tracked.keys() - images.keys():
            del self._tracked[key]
        for key, local in images.items():
            if key in self._tracked:
                self._tracked[key].local = local
            elif (wanted := self.copies_wanted(local.image.name)) > 1:
                # Ranking by manifest puts the spares of all names of one image on the same nodes.
                rank_key = str(local.image.manifest.digest)
                placement = Placement(
                    node=self.node, key=rank_key, wanted=wanted, delay=self.delay, created_at=now
                )
                self._tracked[key] = _Tracked(local, placement)
            elif local.is_spare:
                await self.room.drop(local.image, "not_wanted")
        self.census.publish(tracked.local for tracked in self._tracked.values())
        self._listing = listing

    async def _review_due(self) -> None:
        now, live = trio.current_time(), self.zones().keys()
        due = [
            tracked
            for key, tracked in self._tracked.items()
            if key in self.store.images
            and (now >= tracked.review_at or not live >= tracked.placement.copies.complete)
        ]

        async def review(tracked: _Tracked) -> None:
            with suppress(ContentStoreError):
                await self._review(tracked)

        await map_concurrently(review, due, limit=MAX_REVIEWS)

    async def _review(self, tracked: _Tracked) -> None:
        image, placement = tracked.local.image, tracked.placement
        copies = await self.census.count(image, self.is_passive)
        now = trio.current_time()
        placement.observe(copies, self.zones(), now)
        tracked.review_at = now + (self._idle_interval if placement.is_settled(now) else self._busy_interval)
        if tracked.local.is_spare:
            if placement.is_surplus(now):
                return await self.room.drop(image, "surplus")
            unused_for = await self.census.unused_for(image, copies)
            if unused_for >= self.ttl and await self._may_expire(tracked):
                return await self.room.drop(image, "expired")
            if copies.users:
                self.store.rank(image, Priority.USED, dispensability=len(copies.complete))
            else:
                self.store.rank(image, Priority.UNUSED, dispensability=unused_for)
            await self.adopt_name(image)
        return None if self.is_paused() else await self._offer(tracked)

    async def _offer(self, tracked: _Tracked) -> None:
        image, placement, now = tracked.local.image, tracked.placement, trio.current_time()
        declined = tracked.declined_until = {
            name: at for name, at in tracked.declined_until.items() if at > now
        }
        targets = placement.targets(
            self.zones(),
            now,
            pending=tracked.pending,
            is_excluded=lambda name: name in declined or self.is_passive(name),
        )
        if targets and not placement.copies.complete and not await self.census.is_available(image):
            targets = []
        tracked.pending &= set(targets)
        if targets:
            tracked.review_at = now + self._busy_interval
        for name in targets:
            if len({name}.union(*(other.pending for other in self._tracked.values()))) > MAX_TARGETS:
                continue
            tracked.review_at = now
            tracked.pending.add(name)
            reply = await (
                self.receiver.consider(image) if name == self.node else self.send_offer(name, image)
            )
            if reply is not Reply.ACCEPTED:
                tracked.pending.remove(name)
                # Each refusal lasts longer, so that the search gets past many full nodes.
                declined[name] = now + self._idle_interval * (1 + len(declined))

    async def _may_expire(self, tracked: _Tracked) -> bool:
        name, placement = tracked.local.image.name, tracked.placement
        # A peer may have dropped its copy because the registry is back. Probe before replacing that copy.
        is_short = len(placement.copies.complete) < placement.wanted
        interval = min(self.delay if is_short else PROBE_INTERVAL, self.ttl)
        if trio.current_time() < self._down_at.get(name.registry, -math.inf) + interval:
            return False
        if not (is_up := await self.is_registry_up(name)):
            self._down_at[name.registry] = trio.current_time()
        return is_up
