"""Keeps layers on nodes where containerd discards them after unpacking (`discard_unpacked_layers`).

With that setting containerd omits the labels by which a manifest references its layers, and its garbage
collector deletes them when the pull ends. We add equivalent labels of our own. They are part of the manifest,
so they survive restarts and disappear when the kubelet removes the image. There is no other state.

Content that the mirror holds for others gives way to pulls. This module sees each pull begin, so it also
frees the space that the pull will need: kept layers first, then spares.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NoReturn

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.interfaces.content import (
    AvailabilityChanged,
    BlobAdded,
    BlobRemoved,
    ContentEvent,
    ContentStoreUnavailableError,
    ImageChanged,
    PartialChanged,
    TagChanged,
    local_manifest,
)
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.walk import walk
from spegel_gossip.stores.containerd.service import GC_REFERENCE, ContainerdService, ManifestRecord
from spegel_gossip.stores.containerd.space import SpaceLimits, unpacked_size
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import map_concurrently
from spegel_gossip.util.findings import Check, Finding
from spegel_gossip.util.wakeups import sleep_until_beat

log = structlog.get_logger(__name__)

KEPT_BYTES = Gauge(
    "spegel_gossip_kept_layer_bytes",
    "Size of the layers that containerd would have discarded but the mirror keeps.",
)
RELEASED_BYTES = Counter(
    "spegel_gossip_released_layer_bytes",
    "Size of the retained layers that were deleted to stay within the disk limits.",
)

KEEP_LABEL: Final = f"{GC_REFERENCE}spegel-gossip."
"""The prefix of the manifest labels that protect layers from containerd's garbage collector.

Each label's name ends with the layer's position in the manifest.
"""

PROTECT_TIMEOUT: Final = 2.0
"""Seconds that a blob request waits for labels and disk space. The work then continues in the background."""

REVIEW_INTERVAL: Final = 1.0
"""Seconds between checks of free disk space.

The kubelet checks every 10 s, and the mirror must delete retained layers before the kubelet sees a full disk.
"""

REFRESH_INTERVAL: Final = 60.0
"""Seconds between reloads of containerd's labels and image names, which can change without an event."""

HOLDERS_TIMEOUT: Final = 0.5
"""Timeout in seconds for looking up which of this node's retained layers are also stored on peers.

Those layers are deleted first when disk space runs low. After the timeout, layers not yet looked up are
assumed to exist only on this node.
"""

MAX_HANDLED: Final = 4_096
"""At the limit, the oldest layer that is labelled to be kept is checked again."""

MAX_LOOKUPS: Final = 16
"""The maximum number of concurrent lookups for peers that hold a layer."""

_CHANGES: Final = (BlobAdded, BlobRemoved, TagChanged, ImageChanged, AvailabilityChanged)


@dataclass(frozen=True, slots=True, kw_only=True)
class KeptLayer:
    """A layer that containerd would have discarded, and that the mirror's labels keep on disk."""

    digest: Digest
    size: int
    pulled_at: float
    """The Unix time at which the newest image that uses this layer was pulled."""


def choose_releases(
    layers: Collection[KeptLayer], excess: int, *, node: str, holders: Mapping[Digest, Collection[str]]
) -> list[KeptLayer]:
    """Choose retained layers to delete in order to free at least `excess` bytes.

    Nodes often run short of space together, and could delete every copy of a layer. To avoid that, a hash
    makes one of each layer's holders responsible for keeping it. Layers are chosen in this order, and oldest
    first within each group:

    1. Layers that a peer is responsible for.
    2. Layers that this node is responsible for, but that peers also hold.
    3. Layers that only this node holds.
    """

    def priority(layer: KeptLayer) -> tuple[bool, bool, float]:
        peers = holders.get(layer.digest, ())
        last = max(
            [node, *peers], key=lambda name: hashlib.sha256(f"{layer.digest} {name}".encode()).digest()
        )
        return not peers, last == node, layer.pulled_at

    chosen = []
    for layer in sorted(layers, key=priority):
        if excess <= 0:
            break
        chosen.append(layer)
        excess -= layer.size
    return chosen


def remaining_layers(manifests: Sequence[Manifest], active: Collection[Digest]) -> list[Descriptor]:
    """Return the layers that the pulls of the `active` blobs fetch. `manifests` are ordered newest first.

    containerd skips the layers that are already unpacked, and fetches all from the first one that is not.
    A layer that several manifests list is attributed to the newest.
    """
    layers: dict[Digest, Descriptor] = {}
    for manifest in manifests:
        for position, layer in enumerate(manifest.layers):
            if layer.digest in active and layer.digest not in layers:
                layers |= {later.digest: later for later in manifest.layers[position:]}
    return list(layers.values())


def release(service: ContainerdService, is_released: Callable[[Digest, str], bool]) -> int:
    """Let containerd delete selected layers that the mirror has kept on disk. This call blocks.

    Each layer is kept by a label on its manifest. The label is removed if `is_released(manifest_digest,
    layer_digest)` returns True, and garbage collection then runs. Returns the number of labels removed.
    """
    count = 0
    for record in service.manifests():
        keys = [key for key, layer in _retention_labels(record).items() if is_released(record.digest, layer)]
        service.set_labels(record.digest, dict.fromkeys(keys, ""))
        count += len(keys)
    if count:
        service.collect_garbage()
    return count


def release_all(service: ContainerdService) -> int:
    """Remove all of the mirror's retention labels, and return how many were removed. This call blocks."""
    return release(service, lambda _manifest, _layer: True)


@dataclass(eq=False, kw_only=True)
class LayerRetention:
    """Keeps the layers that containerd would discard after unpacking, so that peers can download them.

    Labels on each manifest protect its layers from garbage collection until a disk limit is reached.
    """

    store: ContainerdStore
    node: str
    is_enabled: bool
    """Whether to retain layers. If false, layers retained by an earlier run are garbage-collected."""

    limits: SpaceLimits
    filters: ContentFilter
    may_discard: Callable[[], bool]
    """Returns whether containerd may discard layers after unpacking. If not, there is nothing to retain."""

    find_holders: Callable[[Digest], Awaitable[Collection[str]]]
    """Returns the names of the other nodes that hold a blob."""

    release_spares: Callable[[int], Awaitable[None]] | None = None
    """Deletes spares until a pull can write this many bytes. None if the node holds no spares."""

    def __post_init__(self) -> None:
        self._manifests: dict[Digest, Manifest | None] = {}
        self._has_discarding = False
        self._kept: list[KeptLayer] = []
        self._is_stale = True
        self._has_review = trio.lowlevel.ParkingLot()
        self._refresh_at = 0.0
        self._requested: set[Digest] = set()
        self._handled: BoundedTable[Digest, None] = BoundedTable(MAX_HANDLED)
        """The layers that `protect` skips. A request for their image's config starts a new pull."""
        self._releasing = trio.Lock()
        self._has_requests = trio.Event()
        self._labelled = trio.Event()
        self._is_running = False

    async def protect(self, digest: Digest) -> None:
        """Protect the layers of the image that contains this blob, and free the space that its pull needs.

        Call this before responding to containerd's request for the blob. At that point the manifest is
        stored, and the layers cannot have been collected yet because the pull is still running.
        """
        if self._request(digest):
            with trio.move_on_after(PROTECT_TIMEOUT):
                await self._labelled.wait()

    async def on_content(self, event: ContentEvent) -> None:
        """Protect an image's layers from garbage collection when one of its blobs starts downloading.

        This works even for pulls that bypass the mirror. If the event reports a change to stored blobs or
        images, the cached list of retained layers is marked as outdated.
        """
        if isinstance(event, PartialChanged) and event.status.offset == 0:
            self._request(event.digest)
        elif isinstance(event, _CHANGES) and (self._kept or self.may_discard()):
            self._mark_stale()

    async def run(self) -> None:
        """Protect new layers from garbage collection and enforce the disk limits, until cancelled."""
        self._is_running = True
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._label_requests)
                while True:
                    try:
                        await self._review()
                    except ContentStoreUnavailableError:
                        self._is_stale = True  # The store reports the outage.
                    if not (self._is_stale or self._kept):
                        await self._has_review.park()
                    await sleep_until_beat(REVIEW_INTERVAL)
        finally:
            self._is_running = False

    async def keep(self, digest: Digest) -> None:
        """Protect the layers of a manifest if containerd has pulled it, even without requesting any blob."""
        for record in await self._refresh():
            if record.digest == digest and (manifest := self._manifests.get(digest)) is not None:
                await self._label(record, manifest)

    async def make_room(self, size: int, needed: Collection[Digest] = ()) -> None:
        """Release kept layers, other than the `needed` ones, until `size` bytes fit above the floor."""
        if self._headroom(size) < 0:
            async with self._releasing:
                await self._release_excess([one for one in self._kept if one.digest not in needed], size)

    def kept(self) -> dict[Digest, int]:
        """Return the size in bytes of each layer that is on disk only because the mirror retains it."""
        return {layer.digest: layer.size for layer in self._kept}

    def findings(self) -> Iterator[Finding]:
        """Yield a warning if layers cannot be retained because free disk space is low or unknown."""
        if not (self.is_enabled and self._has_discarding and self.may_discard()):
            return
        disk = self.store.disk_space()
        if disk is None:
            yield Check.LAYERS_KEPT.warn(
                "the mirror is not keeping layers for peers: it cannot measure containerd's free disk space",
                "mount containerd's content directory, or correct --containerd-root",
            )
        elif self.limits.floor.headroom(disk) <= 0:
            yield Check.LAYERS_KEPT.warn(
                "the mirror is not keeping layers for peers: "
                f"containerd's disk has {disk.free // 1_000_000} MB of "
                f"{disk.total // 1_000_000} MB free, less than --min-free-space {self.limits.floor}",
                "free up disk space (`crictl rmi --prune` removes unused images), or lower --min-free-space",
            )
        elif not self.limits.floor.has_inodes(disk):
            yield Check.LAYERS_KEPT.warn(
                "the mirror is not keeping layers for peers: "
                f"containerd's disk has {disk.free_inodes:,} of {disk.inodes:,} inodes free",
                "free up inodes (`crictl rmi --prune` removes unused images), or lower --min-free-space",
            )

    def _request(self, digest: Digest) -> bool:
        has_work = (self.is_enabled and self.may_discard()) or self.release_spares is not None
        if digest in self._handled or not (self._is_running and has_work):
            return False
        self._requested.add(digest)
        self._has_requests.set()
        return True

    async def _label_requests(self) -> NoReturn:
        while True:
            await self._has_requests.wait()
            requested, labelled = self._requested, self._labelled
            self._requested, self._has_requests, self._labelled = set(), trio.Event(), trio.Event()
            with suppress(ContentStoreUnavailableError):  # The pull's next request retries.
                await self._prepare(requested)
            labelled.set()

    async def _prepare(self, requested: set[Digest]) -> None:
        pulled: list[tuple[ManifestRecord, Manifest]] = []
        active = requested | self.store.partials().keys()
        for record in sorted(await self._refresh(), key=lambda record: -record.created_at):
            manifest = self._manifests.get(record.digest)
            if manifest is not None and not active.isdisjoint(part.digest for part in manifest.children):
                pulled.append((record, manifest))
        manifests = [manifest for _, manifest in pulled]
        for record, manifest in pulled:
            if not requested.isdisjoint(part.digest for part in manifest.children):
                await self._label(record, manifest)
            if manifest.config is not None and manifest.config.digest in requested:
                for layer in manifest.layers:
                    self._handled.pop(layer.digest, None)
        stored, partials = self.store.blobs(), self.store.partials()
        layers = remaining_layers(manifests, active)
        size = sum(unpacked_size(layer) + layer.size * (layer.digest not in stored) for layer in layers)
        size -= sum(partials[layer.digest].offset for layer in layers if layer.digest in partials)
        if size > 0:
            await self.make_room(size, {layer.digest for layer in layers})
            if self.release_spares is not None:
                await self.release_spares(size)
        for layer in remaining_layers(manifests, requested):
            self._handled[layer.digest] = None

    async def _label(self, record: ManifestRecord, manifest: Manifest) -> None:
        labels = {f"{KEEP_LABEL}{n}": str(layer.digest) for n, layer in enumerate(manifest.layers)}
        is_wanted = self.is_enabled and self.may_discard() and _discards(record)
        if is_wanted and labels != _retention_labels(record) and self._has_room_for(manifest):
            await self.store.link.call(
                partial(ContainerdService.set_labels, digest=record.digest, labels=labels)
            )
            self._mark_stale()

    def _mark_stale(self) -> None:
        self._is_stale = True
        self._has_review.unpark()

    async def _refresh(self) -> list[ManifestRecord]:
        """Reload the list of retained layers from containerd, and return all manifests."""
        records = await self.store.link.call(ContainerdService.manifests)
        self._manifests = {
            record.digest: self._manifests.get(record.digest)
            or await local_manifest(self.store, record.digest)
            for record in records
        }
        self._has_discarding = any(map(_discards, records))
        self._kept = _kept_layers(records, self.store.blobs())
        if self._kept:
            self._has_review.unpark()
        KEPT_BYTES.set(sum(layer.size for layer in self._kept))
        return records

    def _headroom(self, reserved: int = 0) -> int:
        used = sum(layer.size for layer in self._kept)
        return self.limits.headroom(self.store.disk_space(), used=used, reserved=reserved)

    def _has_room_for(self, manifest: Manifest) -> bool:
        """Return whether an image's layers can be retained without exceeding the disk limits.

        The node must be within its limits now. The new layers may then displace those retained earlier.
        """
        kept = sum(layer.size for layer in self._kept)
        added = sum(layer.size for layer in manifest.layers if layer.digest not in self.store.blobs())
        headroom, disk = self._headroom(), self.store.disk_space()
        has_inodes = disk is None or self.limits.floor.has_inodes(disk)
        return has_inodes and headroom >= 0 and added <= headroom + kept

    async def _review(self) -> None:
        now = trio.current_time()
        if self._is_stale or (self._kept and now >= self._refresh_at):
            self._is_stale, self._refresh_at = False, now + REFRESH_INTERVAL
            await self._release_unwanted(
                [one for one in await self._refresh() if _discards(one) and _retention_labels(one)]
            )
        if self._kept:
            await self.make_room(0)

    async def _release_unwanted(self, labelled: Sequence[ManifestRecord]) -> None:
        unwanted = {record.digest for record in labelled}
        if self.is_enabled and unwanted:
            unwanted &= await self._filtered_manifests()
        if unwanted:
            await self._release(lambda manifest, _layer: manifest in unwanted)

    async def _filtered_manifests(self) -> set[Digest]:
        """Return the manifest digests of the images that the operator's filters exclude from the mirror.

        An image with several names is excluded only if all of its names are.

        Filters match image names, but containerd names an image only when its pull ends. Layers are therefore
        retained first, and released later if the image turns out to be excluded.
        """
        if not self.filters.is_set:
            return set()
        images = await self.store.link.call(ContainerdService.images)
        tagged = {image.target.digest for image in images if image.tag is not None}
        allowed: set[Digest] = set()
        excluded: set[Digest] = set()
        for image in images:
            root = image.target.digest
            if image.tag is not None:
                is_allowed = self.filters.allows_image(image.tag)
            elif root not in tagged and (name := image.reference) is not None:
                is_allowed = self.filters.allows(name.registry, name.repository)
            else:
                continue
            visits = await walk(root, partial(local_manifest, self.store))
            (allowed if is_allowed else excluded).update(visit.digest for visit in visits)
        return excluded - allowed

    async def _release_excess(self, layers: Sequence[KeptLayer], reserved: int) -> None:
        if not layers or self._headroom(reserved) >= 0:
            return
        holders: dict[Digest, Collection[str]] = {}

        async def look_up(layer: KeptLayer) -> None:
            holders[layer.digest] = await self.find_holders(layer.digest)

        with trio.move_on_after(HOLDERS_TIMEOUT):
            await map_concurrently(look_up, layers, limit=MAX_LOOKUPS)
        chosen = choose_releases(layers, -self._headroom(reserved), node=self.node, holders=holders)
        sizes = {str(layer.digest): layer.size for layer in chosen}
        await self._release(lambda _manifest, layer: layer in sizes)
        RELEASED_BYTES.inc(sum(sizes.values()))
        log.info("deleted retained layers to free disk space", layers=len(sizes), bytes=sum(sizes.values()))

    async def _release(self, is_released: Callable[[Digest, str], bool]) -> None:
        await self.store.link.call(partial(release, is_released=is_released))
        await self._refresh()


def _discards(record: ManifestRecord) -> bool:
    """Return whether a manifest lacks containerd's own labels for its layers."""
    return f"{GC_REFERENCE}l.0" not in record.labels


def _retention_labels(record: ManifestRecord) -> dict[str, str]:
    return {key: layer for key, layer in record.labels.items() if key.startswith(KEEP_LABEL)}


def _kept_layers(records: Sequence[ManifestRecord], sizes: Mapping[Digest, int]) -> list[KeptLayer]:
    retained: dict[str, float] = {}
    referenced = set()
    for record in records:
        for key, value in record.labels.items():
            if key.startswith(KEEP_LABEL):
                retained[value] = max(retained.get(value, 0.0), record.created_at)
            elif key.startswith(GC_REFERENCE):
                referenced.add(value)
    return [
        KeptLayer(digest=digest, size=sizes[digest], pulled_at=pulled_at)
        for text, pulled_at in retained.items()
        if text not in referenced and (digest := Digest.parse_or_none(text)) is not None and digest in sizes
    ]
