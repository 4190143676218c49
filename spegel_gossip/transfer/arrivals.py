"""Where the bytes of what arrived here came from: counted blob by blob, and told in one line an image.

Nobody tells us of the bytes that containerd fetched from the registry. They are what is left: a blob that our
mirror was asked for and that is here now, less what other nodes sent of it. Blobs that came some other way
(imported, built, there before) were not asked for, and do not count.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

import structlog
import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest, ManifestKind
from spegel_gossip.stores.content import BlobAdded, BlobRemoved, ContentEvent, ImageChanged, TagChanged
from spegel_gossip.transfer import metrics
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

MAX_ARRIVALS: Final = 4_096
"""Blobs remembered at once; an image has at most 128, and of what is forgotten no line is written."""

MAX_IMAGES: Final = 256
"""Images whose last bytes are waited for; of the oldest beyond it no line is written."""

NAME_PATIENCE: Final = 5.0
"""Seconds that a whole image has no line, since its tag may follow; one pulled by digest never has one."""

WHOLE_PATIENCE: Final = 3_600.0
"""Seconds after its manifest for which an image may become whole and have a line of its own."""

LOOK_INTERVAL: Final = 1.0

PULL_PAUSE: Final = 10.0
"""Seconds between two blobs of one pull at most; what came earlier came with another."""

_MEGA: Final = 1_000_000

ReadManifest = Callable[[Digest], Awaitable[Manifest | None]]


class Origin(StrEnum):
    """Where bytes came from."""

    UPSTREAM = "upstream"
    COMPLETE = "complete"
    """A node that had the whole blob."""

    PARTIAL = "partial"
    """A node that was still receiving it."""


PEERS: Final = (Origin.COMPLETE, Origin.PARTIAL)


async def _nothing(_digest: Digest) -> Manifest | None:
    return None


def _never(_digest: Digest) -> bool:
    return False


class Reports:
    """Writes a line of each image that has come; `arrivals` counts what it came from."""

    def __init__(self, read: ReadManifest = _nothing, is_held: Callable[[Digest], bool] = _never) -> None:
        """Start with nothing.

        Args:
            read: a manifest that is here; by default there are none
            is_held: whether a blob is here
        """
        self.arrivals = Arrivals()
        self._read_manifest = read
        self._is_held = is_held
        self._images: BoundedTable[str, _Image] = BoundedTable(MAX_IMAGES)
        """Those that have no line yet, by tag or digest."""

        self._wakeup = trio.Event()

    async def on_content(self, event: ContentEvent) -> None:
        """Follow what is here."""
        now = trio.current_time()
        match event:
            case BlobAdded(digest, size):
                self.arrivals.added(digest, size, now)
                if self.arrivals.is_manifest(digest):
                    await self._expect(str(digest), digest, has_tag=False)
            case BlobRemoved(digest):
                self.arrivals.removed(digest)
            case ImageChanged(digest=digest):
                self.arrivals.unpacked(digest, now)
            case TagChanged(name, target):
                self.arrivals.unpacked(target.digest, now)
                if self.arrivals.has_news:
                    await self._expect(str(name), target.digest, has_tag=True)
                    self._tell_whole_ones()
            case _:
                pass

    async def run(self) -> None:
        """Write the lines until cancelled."""
        while True:
            if not self._images:
                # An idle node wakes for nothing.
                self._wakeup = trio.Event()
                await self._wakeup.wait()
            await trio.sleep(LOOK_INTERVAL)
            self._tell_whole_ones()

    async def _expect(self, name: str, root: Digest, *, has_tag: bool) -> None:
        """Have a line written of an image once it is whole; of an index, of the images that are here."""
        top = await self._read_manifest(root)
        if top is None or (top.kind is ManifestKind.INDEX and not has_tag):
            return  # of an index, the manifests follow
        manifests = {root: top}
        if top.kind is ManifestKind.INDEX:
            for child in [one.digest for one in top.children if self._is_held(one.digest)]:
                if (below := await self._read_manifest(child)) is not None:
                    manifests[child] = below
        images = [one for one in manifests.values() if one.kind is not ManifestKind.INDEX]
        parts = [*manifests, *(part.digest for image in images for part in image.children)]
        layers = frozenset(layer.digest for image in images for layer in image.layers)
        now = trio.current_time()
        self._images[name] = _Image(tuple(dict.fromkeys(parts)), layers, has_tag, now, now + WHOLE_PATIENCE)
        self._wakeup.set()

    def _tell_whole_ones(self) -> None:
        now = trio.current_time()
        for name, image in list(self._images.items()):
            # An image has a tag only once it is whole, and some nodes drop its layers soon after.
            is_here = image.has_tag or all(map(self._is_held, image.parts))
            if not is_here or self.arrivals.is_coming(image.parts):
                image.whole_since = now
                is_over = now >= image.give_up_at
            elif is_over := image.has_tag or now >= image.whole_since + NAME_PATIENCE:
                self._tell(name, image)
            if is_over:
                del self._images[name]

    def _tell(self, name: str, image: _Image) -> None:
        arrived = self.arrivals.take(image.parts)
        layers = 0 if arrived is None else len(image.layers.intersection(arrived.digests))
        if arrived is not None and layers:
            # Else a filter kept its layers out of the mirror, or they were here before.
            log.info(line(arrived, layers), image=name, **_fields(arrived, layers))


def line(arrived: Arrived, layers: int) -> str:
    """Return what an operator reads of an image that has come."""
    upstream = arrived.by_origin[Origin.UPSTREAM]
    return (
        f"image pulled: {layers} {'layer' if layers == 1 else 'layers'}, {_megabytes(arrived.bytes)} MB: "
        f"upstream {_megabytes(upstream)}, peers {_megabytes(arrived.from_peers)}, "
        f"{arrived.ended_at - arrived.begun_at:.1f} s"
    )


def _fields(arrived: Arrived, layers: int) -> dict[str, object]:
    return {
        "layers": layers,
        "bytes": arrived.bytes,
        **{origin.value: count for origin, count in arrived.by_origin.items()},
        "seconds": round(arrived.ended_at - arrived.begun_at, 3),
    }


def _megabytes(count: int) -> str:
    return f"{count / _MEGA:.1f}"


@dataclass(slots=True)
class _Image:
    """An image that is coming, or has come."""

    parts: tuple[Digest, ...]
    layers: frozenset[Digest]
    has_tag: bool
    whole_since: float
    give_up_at: float


class Arrivals:
    """The blobs that were asked of this node's mirror and not here."""

    def __init__(self) -> None:
        """Start with none."""
        self._arrivals: BoundedTable[Digest, _Arrival] = BoundedTable(MAX_ARRIVALS)
        self.totals: Counter[Origin] = Counter()
        """Bytes of all blobs that arrived since the start."""

    @property
    def has_news(self) -> bool:
        """Whether anything was asked for of which `take` has not told yet."""
        return not all(arrival.is_told for arrival in self._arrivals.values())

    def is_manifest(self, digest: Digest) -> bool:
        """Return whether it was asked for as a manifest."""
        arrival = self._arrivals.get(digest)
        return arrival is not None and arrival.is_manifest

    def asked(self, digest: Digest, now: float, *, is_manifest: bool = False) -> None:
        """A blob is asked for that is not here."""
        arrival = self._arrivals.get(digest)
        if arrival is None or arrival.is_settled:
            # Settled and asked for again: it was collected meanwhile.
            self._arrivals[digest] = _Arrival(now, is_manifest)

    def opened(self, digest: Digest) -> None:
        """An answer with bytes from other nodes begins."""
        if (arrival := self._arrivals.get(digest)) is not None:
            arrival.streams += 1

    def received(self, digest: Digest, count: int, origin: Origin) -> None:
        """Another node sent bytes."""
        arrival = self._arrivals.get(digest)
        if arrival is not None and not arrival.is_settled:
            arrival.received[origin] += count

    def given(self, digest: Digest, size: int) -> None:
        """All of it was handed on, some of it perhaps from memory: none of that is the registry's."""
        arrival = self._arrivals.get(digest)
        if arrival is not None and not arrival.is_settled:
            arrival.received[Origin.COMPLETE] += max(0, size - arrival.received.total())

    def closed(self, digest: Digest) -> None:
        """That answer has ended."""
        if (arrival := self._arrivals.get(digest)) is not None:
            arrival.streams = max(0, arrival.streams - 1)
            self._settle(arrival)

    def added(self, digest: Digest, size: int, now: float) -> None:
        """A blob is here, whole."""
        arrival = self._arrivals.get(digest)
        if arrival is not None and arrival.size is None:
            arrival.size, arrival.ended_at = size, now
            self._settle(arrival)

    def is_sent(self, digest: Digest) -> bool:
        """Return whether other nodes send a blob at this moment."""
        arrival = self._arrivals.get(digest)
        return arrival is not None and arrival.streams > 0

    def unpacked(self, root: Digest, now: float) -> None:
        """The store lists an image by its name: containerd does so once it has unpacked the layers."""
        if (arrival := self._arrivals.get(root)) is not None and arrival.unpacked_at is None:
            arrival.unpacked_at = now

    def unpacked_at(self, root: Digest, now: float) -> float:
        """Return since when an image is unpacked; `now` while it is not, and 0 if nobody knows."""
        arrival = self._arrivals.get(root)
        if arrival is None:
            return 0.0
        return now if arrival.unpacked_at is None else arrival.unpacked_at

    def removed(self, digest: Digest) -> None:
        """A blob is gone."""
        self._arrivals.pop(digest, None)

    def last_pull(self, digests: Iterable[Digest], now: float) -> Pull | None:
        """Return what of these came last, one soon after the other; None if none was asked for.

        The others came with an image that shares them.
        """
        known = {digest: self._arrivals[digest] for digest in digests if digest in self._arrivals}
        if not known:
            return None
        ends = {digest: now if one.size is None else one.ended_at for digest, one in known.items()}
        begun_at = math.inf
        found: list[Digest] = []
        for digest in sorted(known, key=ends.__getitem__, reverse=True):
            if found and ends[digest] < begun_at - PULL_PAUSE:
                break
            begun_at = min(begun_at, known[digest].begun_at)
            found.append(digest)
        return Pull(tuple(found), begun_at, ends[found[0]])

    def so_far(self, digests: Iterable[Digest]) -> dict[Origin, int]:
        """Return what has come of these: of those that are here all, of the others what nodes sent."""
        sums = dict.fromkeys(Origin, 0)
        for digest in dict.fromkeys(digests):
            arrival = self._arrivals.get(digest)
            if arrival is not None:
                shares = arrival.received if arrival.size is None else arrival.by_origin()
                for origin in Origin:
                    sums[origin] += shares[origin]
        return sums

    def upstream_and_peers(self, digests: Iterable[Digest] | None = None) -> tuple[int, int]:
        """Return bytes from the registry and bytes from nodes: of these so far, or of all since the start."""
        sums = self.totals if digests is None else self.so_far(digests)
        return sums[Origin.UPSTREAM], sum(sums[origin] for origin in PEERS)

    def take(self, digests: Iterable[Digest]) -> Arrived | None:
        """Tell, once, what came of an image's blobs; None while some are coming, or where none came."""
        news = self._news(digests)
        if not news or self.is_coming(news):
            return None
        sums = dict.fromkeys(Origin, 0)
        for arrival in news.values():
            arrival.is_told = True
            for origin, count in arrival.by_origin().items():
                sums[origin] += count
        begun_at = min(arrival.begun_at for arrival in news.values())
        return Arrived(tuple(news), sums, begun_at, max(arrival.ended_at for arrival in news.values()))

    def is_coming(self, digests: Iterable[Digest]) -> bool:
        """Return whether any of these was asked for and is not counted yet."""
        return not all(arrival.is_settled for arrival in self._news(digests).values())

    def _news(self, digests: Iterable[Digest]) -> dict[Digest, _Arrival]:
        known = {digest: self._arrivals.get(digest) for digest in digests}
        return {
            digest: arrival
            for digest, arrival in known.items()
            if arrival is not None and not arrival.is_told
        }

    def _settle(self, arrival: _Arrival) -> None:
        if arrival.size is not None and arrival.streams == 0 and not arrival.is_settled:
            arrival.is_settled = True
            for origin, count in arrival.by_origin().items():
                self.totals[origin] += count
                metrics.ARRIVED_BYTES.labels(origin.value).inc(count)


@dataclass(frozen=True, slots=True)
class Pull:
    """Blobs that came together, or are coming."""

    digests: tuple[Digest, ...]
    begun_at: float
    ended_at: float


@dataclass(frozen=True, slots=True)
class Arrived:
    """What came of some blobs, all of them here."""

    digests: tuple[Digest, ...]
    """What came; the other blobs were here before."""

    by_origin: dict[Origin, int]
    """Bytes; together they are the sizes of those blobs."""

    begun_at: float
    ended_at: float

    @property
    def bytes(self) -> int:
        """Bytes in all."""
        return sum(self.by_origin.values())

    @property
    def from_peers(self) -> int:
        """Bytes that the registry did not send."""
        return sum(self.by_origin[origin] for origin in PEERS)


@dataclass(slots=True)
class _Arrival:
    begun_at: float
    is_manifest: bool
    received: Counter[Origin] = field(default_factory=Counter)
    streams: int = 0
    """Answers under way: what they brought is not counted before they end."""

    size: int | None = None
    """Once it is here."""

    ended_at: float = 0.0
    unpacked_at: float | None = None
    """Of the image that it is the manifest or index of."""

    is_settled: bool = False
    is_told: bool = False

    def by_origin(self) -> dict[Origin, int]:
        """Share the blob's size out; what was sent twice or in vain counts once."""
        left, shares = self.size or 0, dict.fromkeys(Origin, 0)
        for origin in PEERS:
            shares[origin] = min(left, self.received[origin])
            left -= shares[origin]
        shares[Origin.UPSTREAM] = left
        return shares
