"""Keeps layers on nodes where containerd discards them after unpacking (`discard_unpacked_layers`).

With that setting containerd omits the labels by which a manifest references its layers, and its garbage
collector deletes them when the pull ends. We add equivalent labels of our own. They are part of the manifest,
so they survive restarts and disappear when the kubelet removes the image.

Content that the mirror holds for others gives way to pulls. This module sees each pull begin, so it also
frees the space that the pull will need: first the kept layers that no container uses, then spares, and the
layers in use last, because no pull brings those back. Before it comes to that, the kubelet should remove
unused images, which `COLLECTION_FLOOR` and the `ballast` make it do.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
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
    ImageRemoved,
    PartialChanged,
    TagChanged,
    local_manifest,
)
from spegel_gossip.interfaces.pulling import PULL_TIMEOUT
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.walk import walk
from spegel_gossip.stores.containerd.ballast import Ballast
from spegel_gossip.stores.containerd.image_use import ImageUseWatch, read_image_use
from spegel_gossip.stores.containerd.kept_layers import (
    KEEP_LABEL,
    SEEN_LABEL,
    KeptLayer,
    choose_releases,
    discards,
    kept_layers,
    retention_labels,
)
from spegel_gossip.stores.containerd.service import ContainerdService, ManifestRecord
from spegel_gossip.stores.containerd.space import (
    COLLECTION_FLOOR,
    DEFAULT_FLOOR_PERCENT,
    EARLY_COLLECTION_ADVICE,
    EARLY_COLLECTION_PERCENT,
    FAST_CHECK_INTERVAL,
    DiskSpace,
    SpaceLimits,
    unpacked_size,
)
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import map_concurrently
from spegel_gossip.util.findings import Check, Finding, format_count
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

PROTECT_TIMEOUT: Final = 2.0
"""Seconds that a blob request waits for labels and disk space. The work then continues in the background."""

CANCEL_DELAY: Final = 0.5
"""Seconds for which the requests of a cancelled prefetch are held, so that it downloads nothing."""

REVIEW_INTERVAL: Final = 1.0
"""Seconds between checks of free disk space.

The kubelet checks every 10 s, and the mirror must delete retained layers before the kubelet sees a full disk.
"""

CLOSE_BYTES: Final = 1 << 30
"""What a fast disk writes in one `REVIEW_INTERVAL`. With less headroom, it is checked more often."""

COLLECTION_TIMEOUT: Final = 660.0
"""Seconds for which the mirror waits for the kubelet to remove an image. A new one needs two passes."""

LOSS_WARNING_TIMEOUT: Final = 86_400.0
"""Seconds for which `doctor` reports that a layer in use was given up."""

MAX_LOSSES: Final = 1_024
"""At the limit, `doctor` no longer counts the layer that was given up first."""

REFRESH_INTERVAL: Final = 60.0
"""Seconds between reloads of containerd's labels and image names, which can change without an event."""

HOLDERS_TIMEOUT: Final = 0.5
"""Timeout in seconds for looking up which of this node's retained layers are also stored on peers.

Those layers are deleted first when disk space runs low. After the timeout, layers not yet looked up are
assumed to exist only on this node. The same timeout applies to asking containerd which images are in use.
"""

MAX_HANDLED: Final = 4_096
"""At the limit, the oldest layer that is labelled to be kept is checked again."""

MAX_LOOKUPS: Final = 16
"""The maximum number of concurrent lookups for peers that hold a layer."""

_CHANGES: Final = (BlobAdded, BlobRemoved, TagChanged, ImageChanged, AvailabilityChanged)

Veto = Callable[[Digest, int], Awaitable[bool]]
"""Takes a pull's manifest and the bytes that it needs, and returns whether it has cancelled that pull."""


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
        keys = [key for key, layer in retention_labels(record).items() if is_released(record.digest, layer)]
        if keys:
            # Releases before 0.11.0 did not mark the manifests.
            service.set_labels(record.digest, dict.fromkeys(keys, "") | {SEEN_LABEL: "true"})
            count += len(keys)
    if count:
        service.collect_garbage()
    return count


def release_all(service: ContainerdService) -> int:
    """Remove all of the mirror's retention labels, and return how many were removed. This call blocks."""
    count = release(service, lambda _manifest, _layer: True)
    for record in service.manifests():
        if SEEN_LABEL in record.labels:
            service.set_labels(record.digest, {SEEN_LABEL: ""})
    return count


@dataclass(slots=True)
class _Shortage:
    """What has happened on a filling disk while the kubelet has removed no image."""

    expires_at: float = 0
    largest_pull: int = 0
    has_cost_layers: bool = False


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
    ballast: Ballast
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
        self._use = ImageUseWatch(self.store)
        self._veto: Veto | None = None
        self._vetoed: BoundedTable[Digest, None] = BoundedTable(MAX_HANDLED)
        """The layers of cancelled prefetches. Their downloads count only once they continue."""
        self._pulls: dict[Digest, float] = {}
        """When space was reserved for each manifest. Its pull runs until an image has that manifest."""
        self._shortage: _Shortage | None = None
        self._has_shortage = trio.lowlevel.ParkingLot()
        self._collectable_at = -math.inf
        self._lost_at: BoundedTable[Digest, float] = BoundedTable(MAX_LOSSES)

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
        if isinstance(event, ImageChanged | ImageRemoved):
            self._use.expire()
        if isinstance(event, ImageRemoved) and self.may_be_collecting():
            self._shortage = None
        if isinstance(event, PartialChanged):
            offset = event.status.offset
            if offset > 0 if event.digest in self._vetoed else offset == 0:
                self._request(event.digest)
        elif isinstance(event, _CHANGES) and (self._kept or self.may_discard()):
            self._mark_stale()

    async def run(self) -> None:
        """Protect new layers from garbage collection and enforce the disk limits, until cancelled."""
        self._is_running = True
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._label_requests)
                nursery.start_soon(self._use.run)
                nursery.start_soon(self._prompt_kubelet)
                while True:
                    try:
                        await self._review()
                    except ContentStoreUnavailableError:
                        self._is_stale = True  # The store reports the outage.
                    if not (self._is_stale or self._kept):
                        await self._has_review.park()
                    if self._kept and self._is_filling() and self._above_floor() < CLOSE_BYTES:
                        await trio.sleep(FAST_CHECK_INTERVAL)
                    else:
                        await sleep_until_beat(REVIEW_INTERVAL)
        finally:
            self._is_running = False

    async def keep(self, digest: Digest) -> None:
        """Protect the layers of a manifest if containerd has pulled it, even without requesting any blob."""
        for record in await self._refresh():
            if record.digest == digest and (manifest := self._manifests.get(digest)) is not None:
                await self._label(record, manifest, is_pulled=True)

    async def make_room_for_spare(self, size: int, needed: Collection[Digest]) -> None:
        """Release unused layers, other than the `needed` ones, until `size` bytes fit above the floor.

        A spare must not start the kubelet's collection, which would remove that spare first.
        """
        self._shortage = None
        await self.ballast.drop()
        await self._release_excess(lambda: self._headroom(size, self.limits), needed, may_be_used=False)

    async def reserve(self, manifest: Digest, layers: Sequence[Descriptor]) -> None:
        """Free the space for a prefetch that copies and unpacks these layers without a pull."""
        await self._reserve({manifest: await self._absent(layers)})

    @contextmanager
    def vetoing(self, veto: Veto) -> Iterator[None]:
        """Within the block, ask `veto` before freeing space for a pull. Prefetches run one at a time."""
        self._veto, self._handled = veto, BoundedTable(MAX_HANDLED)
        try:
            yield
        finally:
            self._veto = None

    def disk_space(self) -> DiskSpace | None:
        return self.ballast.disk_without()

    def may_be_collecting(self) -> bool:
        """Return whether the kubelet could just have seen a disk that is full enough to remove images."""
        return trio.current_time() < self._collectable_at + REFRESH_INTERVAL

    async def expected_manifests(self) -> set[Digest]:
        """Return the manifests that were pulled since the install, and whose images containers use."""
        if not self.is_enabled:
            return set()
        records = await self.store.link.call(ContainerdService.manifests)
        seen = {record.digest for record in records if SEEN_LABEL in record.labels}
        return seen and seen & (await read_image_use(self.store)).used_manifests

    def unused(self) -> dict[Digest, int]:
        """Return the part of `kept` that no container is known to use."""
        used = self._use.known().used_layers if self._kept else ()
        return {digest: size for digest, size in self.kept().items() if digest not in used}

    def kept(self) -> dict[Digest, int]:
        """Return the size in bytes of each layer that is on disk only because the mirror retains it."""
        return {layer.digest: layer.size for layer in self._kept}

    def findings(self) -> Iterator[Finding]:
        """Yield a warning if layers cannot be retained because free disk space is low or unknown."""
        if not (self.is_enabled and self._has_discarding and self.may_discard()):
            return
        disk, since = self.disk_space(), trio.current_time() - LOSS_WARNING_TIMEOUT
        lost = {
            layer for layer, at in self._lost_at.items() if at > since and layer not in self.store.blobs()
        }
        if count := len(lost and lost & self._use.known().used_layers):
            yield Check.LAYERS_KEPT.warn(
                f"for lack of disk space, the mirror gave up {format_count(count, 'layer')} of images that "
                "containers use",
                EARLY_COLLECTION_ADVICE,
                cause="a full disk has cost layers of images in use",
            )
        if disk is None:
            yield Check.LAYERS_KEPT.warn(
                "the mirror is not keeping layers for peers: it cannot measure containerd's free disk space",
                "mount containerd's content directory, or correct --containerd-root",
            )
        elif self._above_floor() <= 0:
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
        has_work = (self.is_enabled and self.may_discard()) or self.release_spares or self._veto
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
        active = requested | {digest for digest in self.store.partials() if digest not in self._vetoed}
        for record in sorted(await self._refresh(), key=lambda record: -record.created_at):
            manifest = self._manifests.get(record.digest)
            if manifest is not None and not active.isdisjoint(part.digest for part in manifest.children):
                pulled.append((record, manifest))
        manifests = [manifest for _, manifest in pulled]
        pulls: dict[Digest, list[Descriptor]] = {}
        for record, manifest in pulled:
            is_new = manifest.config is not None and manifest.config.digest in requested
            if not requested.isdisjoint(part.digest for part in manifest.children):
                await self._label(record, manifest, is_pulled=is_new)
            for layer in manifest.layers if is_new else ():
                self._handled.pop(layer.digest, None)
            attributed = {layer.digest for layers in pulls.values() for layer in layers}
            pulls[record.digest] = remaining_layers([manifest], active - attributed)
        await self._reserve(pulls)
        for layer in remaining_layers(manifests, requested):
            if layer.digest not in self._vetoed:
                self._handled[layer.digest] = None

    async def _reserve(self, pulls: Mapping[Digest, Sequence[Descriptor]]) -> None:
        """Free the space for the layers that each manifest's pull has yet to fetch."""
        needed: dict[Digest, Descriptor] = {}
        vetoed: set[Digest] = set()
        for manifest, layers in pulls.items():
            is_new = any(layer.digest not in self._handled for layer in layers)
            if is_new and (refused := await self._ask_veto(manifest, layers)):
                vetoed |= refused
            elif layers:
                self._pulls[manifest] = trio.current_time()
                needed |= {layer.digest: layer for layer in layers}
        for digest in vetoed:
            self._vetoed[digest] = None
        for digest in needed:
            self._vetoed.pop(digest, None)
        if (size := self._space_for(needed.values())) > 0:
            await self.ballast.drop()
            self._note_shortage(pull=size)
            await self._make_room(size, needed)
        if vetoed:
            await trio.sleep(CANCEL_DELAY)
            self._requested -= vetoed

    async def _ask_veto(self, digest: Digest, layers: Sequence[Descriptor]) -> set[Digest]:
        """Return the layers of a manifest's pull if the veto has cancelled it, and otherwise none."""
        if (veto := self._veto) is None:
            return set()
        # containerd requests layers in any order, so those below the first request may still follow.
        manifest = self._manifests.get(digest)
        whole = {*layers, *(await self._absent(manifest.layers) if manifest else ())}
        return {layer.digest for layer in whole} if await veto(digest, self._space_for(whole)) else set()

    async def _absent(self, layers: Sequence[Descriptor]) -> list[Descriptor]:
        """Return the layers that no image on this node has."""
        use = await read_image_use(self.store)
        present = {*use.used_layers, *use.unused_layers, *use.spare_layers}
        return [layer for layer in layers if layer.digest not in present]

    def _space_for(self, layers: Collection[Descriptor]) -> int:
        stored, partials = self.store.blobs(), self.store.partials()
        size = sum(unpacked_size(layer) + layer.size * (layer.digest not in stored) for layer in layers)
        return size - sum(partials[layer.digest].offset for layer in layers if layer.digest in partials)

    async def _make_room(self, size: int, needed: Collection[Digest] = ()) -> None:
        headroom, is_short = partial(self._headroom, size), self._above_floor() < size
        # Another program may be writing, so one round is not always enough.
        while await self._release_excess(headroom, needed, may_be_used=False):
            self._note_shortage(has_cost_layers=is_short)
        if self.release_spares is not None and (size or self._above_floor() < 0):
            await self.release_spares(size)
        is_short = self._above_floor() < size
        if (lost := await self._release_excess(headroom, needed, may_be_used=True)) and is_short:
            self._note_shortage(has_cost_layers=True)
            for digest in lost:
                self._lost_at[digest] = trio.current_time()

    async def _label(self, record: ManifestRecord, manifest: Manifest, *, is_pulled: bool) -> None:
        """Without `is_pulled`, the manifest may only share a layer with the one that is being pulled."""
        if not (self.is_enabled and self.may_discard() and discards(record)):
            return
        labels = {SEEN_LABEL: "true"} if is_pulled else {}
        if self._has_room_for(manifest):
            labels |= {f"{KEEP_LABEL}{n}": str(layer.digest) for n, layer in enumerate(manifest.layers)}
        if not labels.items() <= record.labels.items():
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
        if self._veto is None:  # A private prefetch stores its manifests last.
            self._pulls = {digest: at for digest, at in self._pulls.items() if digest in self.store.blobs()}
        self._has_discarding = any(map(discards, records))
        self._kept = kept_layers(records, self.store.blobs())
        if self._kept:
            self._has_review.unpark()
        KEPT_BYTES.set(sum(layer.size for layer in self._kept))
        return records

    def _is_filling(self, reserved: int = 0) -> bool:
        """Return whether the disk is near its floor. With the default floor, that is from 70 % used."""
        disk, margin = self.disk_space(), 100 - EARLY_COLLECTION_PERCENT - DEFAULT_FLOOR_PERCENT
        return disk is not None and self.limits.floor.headroom(disk) - reserved < disk.share(margin)

    def _limits_now(self) -> SpaceLimits:
        """A kubelet with nothing to remove would only report a failure at each pass, so it is not invited."""
        if self.limits.floor.is_soft and self._is_filling() and self._use.known().unused_layers:
            return replace(self.limits, floor=COLLECTION_FLOOR)
        return self.limits

    def _above_floor(self) -> int:
        return self._headroom(0, SpaceLimits(self._limits_now().floor))

    def _headroom(self, reserved: int = 0, limits: SpaceLimits | None = None) -> int:
        used = sum(layer.size for layer in self._kept)
        return (limits or self._limits_now()).headroom(self.disk_space(), used=used, reserved=reserved)

    def _running_pulls(self) -> list[Digest]:
        since, ended = trio.current_time() - PULL_TIMEOUT, self._use.known().manifests
        return [manifest for manifest, at in self._pulls.items() if at > since and manifest not in ended]

    def _note_fullness(self) -> None:
        if (disk := self.store.disk_space()) and disk.free < disk.share(DEFAULT_FLOOR_PERCENT):
            self._collectable_at = trio.current_time()

    def _note_shortage(self, *, pull: int = 0, has_cost_layers: bool = False) -> None:
        if self._veto is not None:
            return  # The kubelet would remove the prefetched image first, because no pod has used it.
        if self.limits.floor.is_soft and self._kept and (has_cost_layers or self._is_filling(pull)):
            shortage = self._shortage = self._shortage or _Shortage()
            shortage.expires_at = trio.current_time() + COLLECTION_TIMEOUT
            shortage.largest_pull = max(shortage.largest_pull, pull)
            shortage.has_cost_layers |= has_cost_layers
            self._has_shortage.unpark()

    def _needs_collection(self) -> bool:
        """Return whether layers in use are at risk, and the kubelet could help by removing images."""
        self._note_fullness()
        shortage, unused = self._shortage, self.unused()
        return (
            shortage is not None
            and trio.current_time() < shortage.expires_at
            and self._limits_now().floor == COLLECTION_FLOOR
            and len(unused) < len(self._kept)
            and (
                shortage.has_cost_layers or self._above_floor() + sum(unused.values()) < shortage.largest_pull
            )
            and not self._running_pulls()
        )

    async def _prompt_kubelet(self) -> NoReturn:
        while True:
            if (shortage := self._shortage) is None:
                await self._has_shortage.park()
            elif trio.current_time() >= shortage.expires_at:
                self._shortage = None
            elif self._needs_collection():
                try:
                    await self.ballast.hold(self._needs_collection)
                except OSError as exc:
                    self._shortage = None
                    log.info("cannot make the kubelet remove unused images", reason=str(exc))
            else:
                if self._running_pulls():
                    shortage.expires_at = trio.current_time() + COLLECTION_TIMEOUT
                await sleep_until_beat(REVIEW_INTERVAL)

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
                [one for one in await self._refresh() if discards(one) and retention_labels(one)]
            )
        if self._kept:
            self._note_fullness()
            if self._headroom() < 0:
                await self._make_room(0)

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

    async def _release_excess(
        self, headroom: Callable[[], int], needed: Collection[Digest], *, may_be_used: bool
    ) -> list[Digest]:
        """Release layers, other than the `needed` ones, until there is `headroom`. Return their digests."""
        if not self._kept or headroom() >= 0:
            return []
        await self.ballast.drop()
        async with self._releasing:
            if not may_be_used:
                with trio.move_on_after(HOLDERS_TIMEOUT):
                    await self._use.renew()
            pulling = filter(None, map(self._manifests.get, self._running_pulls()))
            used = self._use.known().used_layers | {layer.digest for one in pulling for layer in one.layers}
            layers = [layer for layer in self._kept if layer.digest not in needed]
            unused = [layer for layer in layers if layer.digest not in used]
            return await self._release_some(layers if may_be_used and not unused else unused, headroom)

    async def _release_some(self, layers: Sequence[KeptLayer], headroom: Callable[[], int]) -> list[Digest]:
        holders: dict[Digest, Collection[str]] = {}

        async def look_up(layer: KeptLayer) -> None:
            holders[layer.digest] = await self.find_holders(layer.digest)

        with trio.move_on_after(HOLDERS_TIMEOUT):
            await map_concurrently(look_up, layers, limit=MAX_LOOKUPS)
        chosen = choose_releases(layers, -headroom(), node=self.node, holders=holders)
        if not chosen:
            return []
        sizes = {str(layer.digest): layer.size for layer in chosen}
        await self._release(lambda _manifest, layer: layer in sizes)
        RELEASED_BYTES.inc(sum(sizes.values()))
        log.info("deleted retained layers to free disk space", layers=len(sizes), bytes=sum(sizes.values()))
        return [layer.digest for layer in chosen]

    async def _release(self, is_released: Callable[[Digest, str], bool]) -> None:
        await self.store.link.call(partial(release, is_released=is_released))
        await self._refresh()
