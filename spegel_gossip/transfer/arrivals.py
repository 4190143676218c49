"""Counts the bytes downloaded from peers and from registries, and logs one line per pulled image.

containerd downloads from the registry directly, so the mirror cannot measure that traffic. It is calculated
as the blob's size minus the bytes that peers sent. Only blobs that containerd requested from the mirror are
counted, which excludes imported images.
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

from spegel_gossip.interfaces.content import BlobAdded, BlobRemoved, ContentEvent, ImageChanged, TagChanged
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest, ManifestKind
from spegel_gossip.transfer import metrics
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

MAX_ARRIVALS: Final = 4_096
"""Maximum number of blob downloads that are tracked: enough for 32 images of the maximum 128 blobs."""

MAX_IMAGES: Final = 256
"""Maximum number of unfinished image pulls to track. No summary is logged for a pull that is dropped."""

TAG_TIMEOUT: Final = 5.0
"""Seconds to wait for a pulled image's tag before the pull is logged under its digest instead."""

COMPLETION_TIMEOUT: Final = 3_600.0
"""Seconds after which an image pull that has not finished is no longer tracked."""

POLL_INTERVAL: Final = 1.0

MAX_PULL_GAP: Final = 10.0
"""Longest gap in seconds between two blobs of the same pull."""

_MEGA: Final = 1_000_000

ReadManifest = Callable[[Digest], Awaitable[Manifest | None]]


class Origin(StrEnum):
    """The kind of source that sent downloaded bytes: the upstream registry or a peer."""

    UPSTREAM = "upstream"
    COMPLETE = "complete"
    """The bytes came from a peer that had the whole blob."""

    PARTIAL = "partial"
    """The bytes came from a peer that was itself still downloading the blob."""


PEERS: Final = (Origin.COMPLETE, Origin.PARTIAL)


async def _nothing(_digest: Digest) -> Manifest | None:
    return None


def _never(_digest: Digest) -> bool:
    return False


class Reports:
    """Logs a summary of each image pull: how many bytes came from peers and from the registry."""

    def __init__(self, read: ReadManifest = _nothing, is_stored: Callable[[Digest], bool] = _never) -> None:
        """Set the callbacks that read a manifest from the local store and check whether a blob is stored.

        The defaults behave like an empty store.
        """
        self.arrivals = Arrivals()
        self._read_manifest = read
        self._is_stored = is_stored
        self._images: BoundedTable[str, _Image] = BoundedTable(MAX_IMAGES)
        """The images whose pull summary has not been logged yet, keyed by tag or digest."""

        self._wakeup = trio.Event()

    async def on_content(self, event: ContentEvent) -> None:
        now = trio.current_time()
        match event:
            case BlobAdded(digest, size):
                self.arrivals.added(digest, size, now)
                if self.arrivals.is_manifest(digest):
                    await self._track(str(digest), digest, has_tag=False)
            case BlobRemoved(digest):
                self.arrivals.removed(digest)
            case ImageChanged(digest=digest):
                self.arrivals.unpacked(digest, now)
            case TagChanged(name, target):
                self.arrivals.unpacked(target.digest, now)
                if self.arrivals.has_unreported:
                    await self._track(str(name), target.digest, has_tag=True)
                    self._log_completed()
            case _:
                pass

    async def run(self) -> None:
        """Log completed images until cancelled."""
        while True:
            if not self._images:
                # Avoid polling while idle.
                self._wakeup = trio.Event()
                await self._wakeup.wait()
            await trio.sleep(POLL_INTERVAL)
            self._log_completed()

    async def _track(self, name: str, root: Digest, *, has_tag: bool) -> None:
        """Start tracking an image, so that its pull is logged once all of its blobs are stored.

        For a multi-platform image, only the platforms whose manifests are stored locally count.
        """
        top = await self._read_manifest(root)
        if top is None or (top.kind is ManifestKind.INDEX and not has_tag):
            return  # its manifests are tracked when they arrive
        manifests = {root: top}
        if top.kind is ManifestKind.INDEX:
            for child in [entry.digest for entry in top.children if self._is_stored(entry.digest)]:
                if (below := await self._read_manifest(child)) is not None:
                    manifests[child] = below
        images = [manifest for manifest in manifests.values() if manifest.kind is not ManifestKind.INDEX]
        parts = [*manifests, *(part.digest for image in images for part in image.children)]
        layers = frozenset(layer.digest for image in images for layer in image.layers)
        now = trio.current_time()
        self._images[name] = _Image(
            tuple(dict.fromkeys(parts)), layers, has_tag, now, now + COMPLETION_TIMEOUT
        )
        self._wakeup.set()

    def _log_completed(self) -> None:
        now = trio.current_time()
        for name, image in list(self._images.items()):
            # A tag implies that the image was complete, even if its layers have been discarded since.
            is_here = image.has_tag or all(map(self._is_stored, image.parts))
            if not is_here or self.arrivals.is_pending(image.parts):
                image.complete_since = now
                is_over = now >= image.give_up_at
            elif is_over := image.has_tag or now >= image.complete_since + TAG_TIMEOUT:
                self._log(name, image)
            if is_over:
                del self._images[name]

    def _log(self, name: str, image: _Image) -> None:
        arrived = self.arrivals.take(image.parts)
        layers = 0 if arrived is None else len(image.layers.intersection(arrived.digests))
        if arrived is not None and layers:
            # No layer arrives if all were filtered or already present.
            log.info(line(arrived, layers), image=name, **_fields(arrived, layers))


def line(arrived: PullSummary, layers: int) -> str:
    """Return the log message for a pulled image."""
    upstream = arrived.by_origin[Origin.UPSTREAM]
    return (
        f"image pulled: {layers} {'layer' if layers == 1 else 'layers'}, {_megabytes(arrived.bytes)} MB: "
        f"upstream {_megabytes(upstream)}, peers {_megabytes(arrived.from_peers)}, "
        f"{arrived.ended_at - arrived.started_at:.1f} s"
    )


def _fields(arrived: PullSummary, layers: int) -> dict[str, object]:
    return {
        "layers": layers,
        "bytes": arrived.bytes,
        **{origin.value: count for origin, count in arrived.by_origin.items()},
        "seconds": round(arrived.ended_at - arrived.started_at, 3),
    }


def _megabytes(count: int) -> str:
    return f"{count / _MEGA:.1f}"


@dataclass(slots=True)
class _Image:
    """An image whose pull is being tracked, so that a summary can be logged when the pull finishes."""

    parts: tuple[Digest, ...]
    layers: frozenset[Digest]
    has_tag: bool
    complete_since: float
    give_up_at: float


class Arrivals:
    """Tracks the download of each blob that was requested from the mirror and missing from the store."""

    def __init__(self) -> None:
        self._arrivals: BoundedTable[Digest, _Arrival] = BoundedTable(MAX_ARRIVALS)
        self.totals: Counter[Origin] = Counter()
        """The number of bytes that this node has downloaded since startup, by kind of source."""

    @property
    def has_unreported(self) -> bool:
        """Whether any tracked blob download has yet to be counted in an "image pulled" log line."""
        return not all(arrival.is_reported for arrival in self._arrivals.values())

    def is_manifest(self, digest: Digest) -> bool:
        """Return whether the digest was requested as a manifest."""
        arrival = self._arrivals.get(digest)
        return arrival is not None and arrival.is_manifest

    def requested(self, digest: Digest, now: float, *, is_manifest: bool = False) -> None:
        """Start tracking the download of a blob that containerd requested and this node does not have."""
        arrival = self._arrivals.get(digest)
        if arrival is None or arrival.is_settled:
            # A finished blob that is requested again was garbage-collected in between.
            self._arrivals[digest] = _Arrival(now, is_manifest)

    def opened(self, digest: Digest) -> None:
        """Record that a transfer of this blob from peers has started."""
        if (arrival := self._arrivals.get(digest)) is not None:
            arrival.streams += 1

    def reading_from(self, digest: Digest, peer: str) -> None:
        """Record the name of the peer that is now sending this blob."""
        if (arrival := self._arrivals.get(digest)) is not None:
            arrival.latest_peer = peer

    def sender_at(self, digest: Digest, offset: int) -> str | None:
        """Return the name of the peer that sent a blob's latest bytes, or None if the registry sent them.

        `offset` is the number of bytes stored so far. If peers sent fewer bytes than that and no peer is
        sending now, the latest bytes came from the registry.
        """
        arrival = self._arrivals.get(digest)
        # The store may report the last bytes after their stream has ended.
        if arrival is not None and (arrival.streams > 0 or arrival.received.total() >= offset):
            return arrival.latest_peer
        return None

    def received(self, digest: Digest, count: int, origin: Origin) -> None:
        """Record that `count` more bytes of this blob were received from a peer."""
        arrival = self._arrivals.get(digest)
        if arrival is not None and not arrival.is_settled:
            arrival.received[origin] += count

    def attribute_to_peers(self, digest: Digest, size: int) -> None:
        """Count all `size` bytes of a blob as received from peers.

        Bytes are normally counted as they are transferred. A peer's manifest may be served from an in-memory
        cache without a transfer, so manifests are counted here.
        """
        arrival = self._arrivals.get(digest)
        if arrival is not None and not arrival.is_settled:
            arrival.received[Origin.COMPLETE] += max(0, size - arrival.received.total())

    def closed(self, digest: Digest) -> None:
        """Record that a transfer of this blob from peers has ended."""
        if (arrival := self._arrivals.get(digest)) is not None:
            arrival.streams = max(0, arrival.streams - 1)
            self._settle(arrival)

    def added(self, digest: Digest, size: int, now: float) -> None:
        """Record that a blob was committed to the store."""
        arrival = self._arrivals.get(digest)
        if arrival is not None and arrival.size is None:
            arrival.size, arrival.ended_at = size, now
            self._settle(arrival)

    def is_streaming(self, digest: Digest) -> bool:
        """Return whether a peer is currently sending the blob to this node."""
        arrival = self._arrivals.get(digest)
        return arrival is not None and arrival.streams > 0

    def unpacked(self, root: Digest, now: float) -> None:
        """Record the time at which containerd finished unpacking the image with the digest `root`."""
        if (arrival := self._arrivals.get(root)) is not None and arrival.unpacked_at is None:
            arrival.unpacked_at = now

    def unpacked_at(self, root: Digest, now: float) -> float:
        """Return the time at which containerd finished unpacking the image with the digest `root`.

        Return `now` if unpacking has not finished yet, or 0 if no download of the image was recorded.
        """
        arrival = self._arrivals.get(root)
        if arrival is None:
            return 0.0
        return now if arrival.unpacked_at is None else arrival.unpacked_at

    def removed(self, digest: Digest) -> None:
        """Forget a blob that left the store."""
        self._arrivals.pop(digest, None)

    def last_pull(self, digests: Iterable[Digest], now: float) -> Pull | None:
        """Return the most recent pull that requested any of these blobs, or None if there was none.

        Images can share blobs. A blob that finished downloading more than `MAX_PULL_GAP` seconds before the
        pull began is assumed to belong to an earlier pull, and is left out of the result.
        """
        known = {digest: self._arrivals[digest] for digest in digests if digest in self._arrivals}
        if not known:
            return None
        ends = {
            digest: now if arrival.size is None else arrival.ended_at for digest, arrival in known.items()
        }
        started_at = math.inf
        found: list[Digest] = []
        for digest in sorted(known, key=ends.__getitem__, reverse=True):
            if found and ends[digest] < started_at - MAX_PULL_GAP:
                break
            started_at = min(started_at, known[digest].started_at)
            found.append(digest)
        return Pull(tuple(found), started_at, ends[found[0]])

    def bytes_by_origin(self, digests: Iterable[Digest]) -> dict[Origin, int]:
        """Return how many bytes of these blobs have been received so far, by origin.

        Bytes from the registry are counted only once a blob is complete.
        """
        sums = dict.fromkeys(Origin, 0)
        for digest in dict.fromkeys(digests):
            arrival = self._arrivals.get(digest)
            if arrival is not None:
                shares = arrival.received if arrival.size is None else arrival.by_origin()
                for origin in Origin:
                    sums[origin] += shares[origin]
        return sums

    def upstream_and_peers(self, digests: Iterable[Digest] | None = None) -> tuple[int, int]:
        """Return two byte counts: (downloaded from registries, downloaded from peers).

        The counts cover the blobs in `digests`, or all downloads since startup if `digests` is None.
        """
        sums = self.totals if digests is None else self.bytes_by_origin(digests)
        return sums[Origin.UPSTREAM], sum(sums[origin] for origin in PEERS)

    def take(self, digests: Iterable[Digest]) -> PullSummary | None:
        """Return the byte counts and times of these blobs' downloads, for an "image pulled" log line.

        Each download is counted only once, so later calls skip it. Return None if a download is still in
        progress, or if none is left to count.
        """
        unreported = self._unreported(digests)
        if not unreported or self.is_pending(unreported):
            return None
        sums = dict.fromkeys(Origin, 0)
        for arrival in unreported.values():
            arrival.is_reported = True
            for origin, count in arrival.by_origin().items():
                sums[origin] += count
        started_at = min(arrival.started_at for arrival in unreported.values())
        return PullSummary(
            tuple(unreported), sums, started_at, max(arrival.ended_at for arrival in unreported.values())
        )

    def is_pending(self, digests: Iterable[Digest]) -> bool:
        """Return whether any of these blobs has a download in progress, so its byte counts are not final."""
        return not all(arrival.is_settled for arrival in self._unreported(digests).values())

    def _unreported(self, digests: Iterable[Digest]) -> dict[Digest, _Arrival]:
        known = {digest: self._arrivals.get(digest) for digest in digests}
        return {
            digest: arrival
            for digest, arrival in known.items()
            if arrival is not None and not arrival.is_reported
        }

    def _settle(self, arrival: _Arrival) -> None:
        if arrival.size is not None and arrival.streams == 0 and not arrival.is_settled:
            arrival.is_settled = True
            for origin, count in arrival.by_origin().items():
                self.totals[origin] += count
                metrics.ARRIVED_BYTES.labels(origin.value).inc(count)


@dataclass(frozen=True, slots=True)
class Pull:
    """Blobs that were requested by one pull."""

    digests: tuple[Digest, ...]
    started_at: float
    ended_at: float


@dataclass(frozen=True, slots=True)
class PullSummary:
    """The byte counts and the start and end times of a finished image pull."""

    digests: tuple[Digest, ...]
    """The blobs that were downloaded."""

    by_origin: dict[Origin, int]
    """The number of bytes from each origin. The sum is the total size of the downloaded blobs."""

    started_at: float
    ended_at: float

    @property
    def bytes(self) -> int:
        return sum(self.by_origin.values())

    @property
    def from_peers(self) -> int:
        """The number of bytes that peers sent."""
        return sum(self.by_origin[origin] for origin in PEERS)


@dataclass(slots=True)
class _Arrival:
    started_at: float
    is_manifest: bool
    received: Counter[Origin] = field(default_factory=Counter)
    latest_peer: str | None = None
    streams: int = 0
    """The number of open transfers of this blob from peers. Their bytes are counted when they end."""

    size: int | None = None
    """The blob's size in bytes, or None until the blob is committed to the store."""

    ended_at: float = 0.0
    unpacked_at: float | None = None
    """The time at which the image was unpacked. Only set for an image's root manifest or index."""

    is_settled: bool = False
    is_reported: bool = False

    def by_origin(self) -> dict[Origin, int]:
        """Return how many of the blob's bytes came from each origin. Bytes sent twice count once."""
        left, shares = self.size or 0, dict.fromkeys(Origin, 0)
        for origin in PEERS:
            shares[origin] = min(left, self.received[origin])
            left -= shares[origin]
        shares[Origin.UPSTREAM] = left
        return shares
