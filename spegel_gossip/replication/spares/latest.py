"""Tells the nodes that warm images which image of each repository was pulled last.

Every node takes part, whatever its own settings. The first node to pull a new image announces it to all
members, provided that some member warms images. A warming node also asks members for their latest images:
several when it starts, and then one at intervals, which repairs a lost announcement.

A pull is news only if it changes the node's images, which `imagePullPolicy: Always` usually does not.

Only nodes of the same platform warm each other, because no other node has the layers.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, Final, NoReturn

import trio
from msgspec import Meta

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.content import ContentEvent, ContentStoreError, ImageChanged, ImageRemoved
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.messages import WireStruct, decode_untrusted, encode
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.interfaces.spares import Image, SpareStore
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.replication.spares.offer import WireImage
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import map_concurrently

LATEST_PATH: Final = "/spares/latest"

MAX_REPOSITORIES: Final = 1_024
MAX_NAMES: Final = 16_384

MAX_CALLS: Final = 16
"""The number of members that a starting node asks, and of concurrent announcements."""

SYNC_INTERVAL: Final = 10.0
JOIN_INTERVAL: Final = 0.25
"""Seconds between checks for members that a starting node has not asked yet."""

MAX_CLOCK_SKEW: Final = 60.0
"""Seconds by which a pull may lie in the future. A later one would hide all real pulls until then."""


class _Latest(WireStruct, frozen=True):
    platform: str
    images: Annotated[tuple[WireImage, ...], Meta(max_length=MAX_REPOSITORIES)]


def newest_by_repository(images: Iterable[Image]) -> dict[str, Image]:
    return {image.repository: image for image in sorted(images, key=lambda one: (one.updated_at, one.key))}


@dataclass(eq=False, kw_only=True)
class LatestImages:
    """The images that this class sends and receives list their config but no layers."""

    store: SpareStore
    facts: Facts
    platform: str
    is_shared: Callable[[Reference], bool]
    wall_clock: Callable[[], float]
    rng: random.Random

    peers: Callable[[], Collection[str]]
    """Returns the names of the other live members."""

    call: Callable[[str, bytes | None], Awaitable[bytes | None]]
    """Posts a body to the named member, or gets its latest images. Returns None if the request fails."""

    on_heard: Callable[[Sequence[Image]], None] = lambda _images: None

    def __post_init__(self) -> None:
        self._started_at = self.wall_clock()
        self._warming = FactKey(FactKind.WARMING, "", self.platform)
        self._first_pulls: BoundedTable[Reference, ImageChanged] = BoundedTable(MAX_NAMES)
        """The event by which each name came to refer to its present digest."""
        self._announced: BoundedTable[str, Image] = BoundedTable(MAX_REPOSITORIES)
        self._pulled: set[str] = set()
        self._has_pulled = trio.Event()
        self._asked: set[str] = set()

    @property
    def is_synced(self) -> bool:
        """Whether this node has asked all members, or as many as a starting node asks."""
        return len(self._asked) >= MAX_CALLS or self._asked.issuperset(self.peers())

    async def held(self) -> dict[str, Image]:
        """Return this node's most recently pulled image of each repository, as of the last refresh."""
        images = [local.image for local in self.store.images.values() if self.is_shared(local.image.name)]
        return newest_by_repository([self._dated(one) for one in images if await self.store.is_native(one)])

    def _dated(self, image: Image) -> Image:
        first = self._first_pulls.get(image.name)
        if first is None or first.digest != image.root.digest:
            return image
        return replace(image, updated_at=first.updated_at)

    async def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, ImageRemoved):
            self._first_pulls.pop(event.name, None)
        elif isinstance(event, ImageChanged) and not event.is_spare:
            first = self._first_pulls.get(event.name)
            if first is None or first.digest != event.digest:
                self._first_pulls[event.name] = event
                if event.updated_at > self._started_at:
                    self._pulled.add(repository_of(event.name))
                    self._has_pulled.set()

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        if request.method == "POST":
            for image in self._hear_untrusted(request.body):
                self._claim(image)
            return await exchange.respond(200)
        try:
            await self.store.refresh()
        except ContentStoreError:
            return await exchange.respond(503)
        images = sorted((await self.held()).values(), key=lambda image: -image.updated_at)
        return await exchange.respond(200, body=self._encode(images[:MAX_REPOSITORIES]), sealed=True)

    async def run_announcer(self) -> NoReturn:
        while True:
            await self._has_pulled.wait()
            pulled, self._pulled, self._has_pulled = self._pulled, set(), trio.Event()
            if await self.facts.lookup(self._warming) is None:
                continue
            with suppress(ContentStoreError):
                await self.store.refresh()
                for repository, image in (await self.held()).items():
                    if repository in pulled and self._claim(image):
                        await self._announce(image)

    async def run_sync(self) -> NoReturn:
        """Subscribe to announcements, and ask members for their latest images."""
        self.facts.publish(self._warming, Fact(0))
        while True:
            sync_at = trio.current_time() + SYNC_INTERVAL
            while trio.current_time() < sync_at:
                if not self.is_synced:
                    await self._ask(set(self.peers()) - self._asked, MAX_CALLS - len(self._asked))
                await trio.sleep(JOIN_INTERVAL)
            await self._ask(self.peers(), 1)

    async def _ask(self, peers: Collection[str], count: int) -> None:
        async def ask(peer: str) -> None:
            if (body := await self.call(peer, None)) is not None:
                with suppress(DecodeError):
                    self._hear_untrusted(body)
            if len(self._asked) < MAX_CALLS:
                self._asked.add(peer)

        async with trio.open_nursery() as nursery:
            for peer in self.rng.sample(sorted(peers), min(count, len(peers))):
                nursery.start_soon(ask, peer)

    def _claim(self, image: Image) -> bool:
        """Record an announcement, unless it is superseded. Of two for one image, the earlier continues."""
        if (known := self._announced.get(image.repository)) is not None:
            is_same = known.manifest == image.manifest
            if image.updated_at >= known.updated_at if is_same else image.updated_at < known.updated_at:
                return False
        self._announced[image.repository] = image
        return True

    async def _announce(self, image: Image) -> None:
        body, peers = self._encode([image]), sorted(self.peers())
        self.rng.shuffle(peers)

        async def send(peer: str) -> None:
            if self._announced.get(image.repository) is image:
                await self.call(peer, body)

        await map_concurrently(send, peers, limit=MAX_CALLS)

    def _encode(self, images: Iterable[Image]) -> bytes:
        brief = (WireImage.of(replace(image, parts=image.parts[:1])) for image in images)
        return encode(_Latest(self.platform, tuple(brief)))

    def _hear_untrusted(self, body: bytes) -> list[Image]:
        message = decode_untrusted(body, _Latest, what="list of latest images")
        images = [
            image
            for image in map(WireImage.parse_untrusted, message.images)
            if message.platform == self.platform
            and self.is_shared(image.name)
            and image.updated_at <= self.wall_clock() + MAX_CLOCK_SKEW
        ]
        self.on_heard(images)
        return images
