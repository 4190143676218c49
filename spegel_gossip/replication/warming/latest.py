"""Tells the nodes that warm images which images the other nodes have.

Every node takes part, whatever its own settings. The first node to pull a new image announces it to all
members, provided that some member warms images. A warming node also asks members for their images: several
when it starts, and then one at intervals, which repairs a lost announcement. A list that has not changed is
neither built nor processed again, so that an idle node's work hardly depends on the number of images.

The first node also announces its pull when it has `begun`. That announcement is never repeated or passed on.

A node that has just joined or restarted has missed the earlier announcements. So before it announces an
image, a node asks some of its other holders whether they had it first.

A message carries the sender's clock, and the receiver shifts the times in it to its own. So only ages travel,
and clocks need not agree.

Only nodes of the same platform warm each other, because no other node has the layers.

Later pulls of an image are not announced, because each announcement costs a message to every member. A new
node learns of earlier images only by asking random members, so it may learn late of an image that few hold.
"""

import math
import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Annotated, Final, NoReturn

import trio
from msgspec import Meta, structs

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.content import ContentEvent, ContentStoreError, ImageChanged, ImageRemoved
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.messages import Unsigned, WireStruct, decode_untrusted, encode
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.interfaces.spares import Image, LocalImage, SpareStore, is_same_listing
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.offer import WireImage
from spegel_gossip.replication.warming.succession import ImageRelease
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import map_concurrently
from spegel_gossip.util.wakeups import sleep_until_beat

LATEST_PATH: Final = "/spares/latest"

BEGUN_PATH: Final = "/warming/begun"

MAX_IMAGES: Final = 1_024
"""The number of images in one message. A node reports those that it pulled last.

At the limit, the oldest image may be announced again.
"""

MAX_IMAGE_NAMES: Final = 16_384
"""At the limit, the oldest local image may be announced again."""

MAX_CALLS: Final = 16
"""The number of members that a starting node asks, and of concurrent announcements."""

MAX_HOLDERS_ASKED: Final = 4
"""The number of an image's holders that are asked whether they had it first. Some may be pulling it, too."""

HOLDER_TIMEOUT: Final = 2.0
"""Seconds for which a silent holder can delay an announcement."""

SYNC_INTERVAL: Final = 10.0
JOIN_INTERVAL: Final = 0.25
"""Seconds between checks for members that a starting node has not asked yet."""

LATE_JOIN_INTERVAL: Final = 1.0
"""Replaces `JOIN_INTERVAL` after the first `SYNC_INTERVAL`, so that an idle node has no extra wake-ups."""


class _Evidence(WireStruct, frozen=True):
    built_at_ms: Unsigned = 0
    arrived_at_ms: Unsigned = 0
    base: Annotated[str, Meta(max_length=1_024)] = ""


class _Latest(WireStruct, frozen=True):
    platform: str
    images: Annotated[tuple[WireImage, ...], Meta(max_length=MAX_IMAGES)]

    evidence: Annotated[tuple[_Evidence, ...], Meta(max_length=MAX_IMAGES)]
    """One for each image."""

    sent_at_ms: Unsigned


class ReportKind(Enum):
    LISTED = auto()
    """All of the peer's images."""

    PULLED = auto()

    BEGUN = auto()
    """An image whose pull may yet fail, and whose name is a guess."""


@dataclass(frozen=True, slots=True)
class ImageReport:
    peer: str
    releases: Sequence[ImageRelease]

    kind: ReportKind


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

    holders: Callable[[Digest], Awaitable[Collection[str]]]
    """Returns the names of some other nodes that have a blob. It is empty if the lookup fails."""

    call: Callable[[str, str, bytes | None], Awaitable[bytes | None]]
    """Takes a member's name, a path and a body to post, if any. Returns None if the request fails."""

    on_heard: Callable[[ImageReport], None]

    def __post_init__(self) -> None:
        self._started_at = self.wall_clock()
        self._warming = FactKey(FactKind.WARMING, "", self.platform)
        self._versions: BoundedTable[Reference, ImageChanged] = BoundedTable(MAX_IMAGE_NAMES)
        """What each name refers to here. Pulling it again is news only if this changes."""
        self._announced: BoundedTable[Reference, Image] = BoundedTable(MAX_IMAGES)
        self._pulled: dict[tuple[Reference, Digest], float] = {}
        """The pulls that may be news, each with the time of the version that it has replaced here."""
        self._has_pulled = trio.Event()
        self._asked: set[str] = set()
        self._own_list: tuple[list[LocalImage], _Latest] | None = None
        """The last response, and the store's images from which it was built."""
        self._list_hashes: dict[str, int] = {}
        """A hash of the list that each live member sent last."""

    @property
    def is_synced(self) -> bool:
        """Whether this node has asked all members, or as many as a starting node asks."""
        return len(self._asked) >= MAX_CALLS or self._asked.issuperset(self.peers())

    def hear_again(self) -> None:
        """Pass each member's next list to `on_heard`, even if the list has not changed."""
        self._list_hashes.clear()

    async def held(self, is_listed: Callable[[LocalImage], bool]) -> list[ImageRelease]:
        """Return some of this node's shared images for its own platform, as of the last refresh."""
        return await self._dated([local.image for local in self.store.images.values() if is_listed(local)])

    async def _dated(self, images: Sequence[Image]) -> list[ImageRelease]:
        return [
            ImageRelease(
                image=image,
                built_at=dates.built_at,
                arrived_at=dates.stored_at,
                base="".join(str(layer.digest) for layer in image.parts[1:2]),
            )
            for image in images
            if self.is_shared(image.name) and (dates := await self.store.dates(image)) is not None
        ]

    async def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, ImageRemoved):
            self._versions.pop(event.name, None)
        elif isinstance(event, ImageChanged) and not event.is_spare:
            before = self._versions.get(event.name)
            if before is not None and before.digest == event.digest:
                return
            self._versions[event.name] = event
            if event.updated_at > self._started_at:
                self._pulled[event.name, event.digest] = -math.inf if before is None else before.updated_at
                self._has_pulled.set()

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        if request.method == "POST":
            for release in self._hear_untrusted(request.sender, request.body, ReportKind.PULLED):
                self._claim(release.image)
            return await exchange.respond(200)
        try:
            message = await self._list_own_images()
        except ContentStoreError:
            return await exchange.respond(503)
        return await exchange.respond(200, body=encode(message), sealed=True)

    async def _list_own_images(self) -> _Latest:
        await self.store.refresh()
        images = list(self.store.images.values())
        if self._own_list is None or not is_same_listing(self._own_list[0], images):
            # A packed spare is left out, because its time is from the clock of the node that offered it.
            releases = await self.held(lambda local: not local.is_spare or local.image.is_warm)
            releases.sort(key=lambda release: -release.image.updated_at)
            self._own_list = images, self._message(releases[:MAX_IMAGES])
        return structs.replace(self._own_list[1], sent_at_ms=_ms(self.wall_clock()))

    async def serve_begun(self, request: PeerRequest, exchange: PeerExchange) -> None:
        self._hear_untrusted(request.sender, request.body, ReportKind.BEGUN)
        await exchange.respond(200)

    async def announce_begun(self, image: Image) -> None:
        if await self.facts.lookup(self._warming) is not None and (releases := await self._dated([image])):
            body = encode(self._message(releases))
            await self._tell_members(lambda peer: self.call(peer, BEGUN_PATH, body))

    async def run_announcer(self) -> NoReturn:
        while True:
            await self._has_pulled.wait()
            pulled, self._pulled, self._has_pulled = self._pulled, {}, trio.Event()
            if await self.facts.lookup(self._warming) is None:
                continue
            with suppress(ContentStoreError):
                await self.store.refresh()
                for release in await self.held(lambda local: local.is_used):
                    replaced_at = pulled.get((release.image.name, release.image.root.digest))
                    if replaced_at is not None and await self._is_news(release.image, replaced_at):
                        await self._announce(release)

    async def run_sync(self) -> NoReturn:
        """Subscribe to announcements, and ask members for their latest images."""
        self.facts.publish(self._warming, Fact(0))
        join_interval = JOIN_INTERVAL
        while True:
            members = set(self.peers()) | self._list_hashes.keys()
            sync_at = trio.current_time() + SYNC_INTERVAL
            while trio.current_time() < sync_at:
                if not self.is_synced:
                    await self._ask(set(self.peers()) - self._asked, MAX_CALLS - len(self._asked))
                await sleep_until_beat(join_interval)
            join_interval = LATE_JOIN_INTERVAL
            if not members.issubset(self.peers()):
                self.hear_again()  # Other members may hold the images that a departed member reported.
            await self._ask(self.peers(), 1)

    async def _ask(self, peers: Collection[str], count: int) -> None:
        async def ask(peer: str) -> None:
            await self._hear_if_changed(peer)
            if len(self._asked) < MAX_CALLS:
                self._asked.add(peer)

        async with trio.open_nursery() as nursery:
            for peer in self.rng.sample(sorted(peers), min(count, len(peers))):
                nursery.start_soon(ask, peer)

    async def _is_news(self, image: Image, replaced_at: float) -> bool:
        """Claim an image's announcement, unless another node has pulled the image first.

        A pull from before the version that the image replaces does not count, because a rollback is news.
        """
        if (
            announced := self._announced.get(image.name)
        ) is not None and announced.manifest != image.manifest:
            replaced_at = max(replaced_at, announced.updated_at)
        if not self._claim(image):
            return False
        holders = sorted(await self.holders(image.manifest.digest))
        for peer in self.rng.sample(holders, min(MAX_HOLDERS_ASKED, len(holders))):
            with trio.move_on_after(HOLDER_TIMEOUT):
                if any(
                    (one.image.name, one.image.manifest) == (image.name, image.manifest)
                    and replaced_at < one.image.updated_at < image.updated_at
                    for one in await self._images_of(peer)
                ):
                    return False
        return True

    async def _hear_if_changed(self, peer: str) -> None:
        if (body := await self.call(peer, LATEST_PATH, None)) is not None:
            with suppress(DecodeError):
                message = _decode_untrusted(body)
                list_hash = hash((message.platform, message.images, message.evidence))
                if self._list_hashes.get(peer) != list_hash:
                    self._report_untrusted(peer, message, ReportKind.LISTED)
                    self._list_hashes[peer] = list_hash

    async def _images_of(self, peer: str) -> list[ImageRelease]:
        if (body := await self.call(peer, LATEST_PATH, None)) is not None:
            with suppress(DecodeError):
                return self._hear_untrusted(peer, body, ReportKind.LISTED)
        return []

    def _claim(self, image: Image) -> bool:
        """Record an announcement, unless it is superseded. Of two for one image, the earlier continues."""
        if (known := self._announced.get(image.name)) is not None:
            is_same = known.manifest == image.manifest
            if image.updated_at >= known.updated_at if is_same else image.updated_at < known.updated_at:
                return False
        self._announced[image.name] = image
        return True

    async def _announce(self, release: ImageRelease) -> None:
        async def send(peer: str) -> None:
            if self._announced.get(release.image.name) is release.image:
                await self.call(peer, LATEST_PATH, encode(self._message([release])))

        await self._tell_members(send)

    async def _tell_members(self, send: Callable[[str], Awaitable[object]]) -> None:
        peers = sorted(self.peers())
        self.rng.shuffle(peers)
        await map_concurrently(send, peers, limit=MAX_CALLS)

    def _message(self, releases: Sequence[ImageRelease]) -> _Latest:
        images = (WireImage.of(replace(one.image, parts=one.image.parts[:1])) for one in releases)
        evidence = (_Evidence(_ms(one.built_at), _ms(one.arrived_at), one.base) for one in releases)
        return _Latest(self.platform, tuple(images), tuple(evidence), _ms(self.wall_clock()))

    def _hear_untrusted(self, peer: str, body: bytes, kind: ReportKind) -> list[ImageRelease]:
        self._list_hashes.pop(peer, None)  # The peer's next list may undo this message.
        return self._report_untrusted(peer, _decode_untrusted(body), kind)

    def _report_untrusted(self, peer: str, message: _Latest, kind: ReportKind) -> list[ImageRelease]:
        now = self.wall_clock()

        def on_own_clock(at_ms: int) -> float:
            return now - max(0, message.sent_at_ms - at_ms) / 1000

        releases = [
            ImageRelease(
                image=replace(image, updated_at=on_own_clock(wire.updated_at_ms)),
                built_at=evidence.built_at_ms / 1000,
                arrived_at=on_own_clock(evidence.arrived_at_ms),
                base=evidence.base,
            )
            for wire, evidence in zip(message.images, message.evidence, strict=False)
            if self.is_shared((image := wire.parse_untrusted()).name) and message.platform == self.platform
        ]
        self.on_heard(ImageReport(peer, releases, kind))
        return releases


def _decode_untrusted(body: bytes) -> _Latest:
    return decode_untrusted(body, _Latest, what="list of latest images")


def _ms(seconds: float) -> int:
    return max(0, round(seconds * 1000))
