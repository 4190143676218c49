"""Measures containerd's disks, and deletes what `rule` chooses. No other module deletes to free space."""

import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NoReturn, Protocol

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.interfaces.content import (
    ContentEvent,
    ContentStoreError,
    ImageChanged,
    ImageRemoved,
    PartialChanged,
)
from spegel_gossip.interfaces.pulling import PULL_TIMEOUT
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.stores.containerd.disk.gauge import DiskGauge
from spegel_gossip.stores.containerd.disk.image_use import ImageUseWatch
from spegel_gossip.stores.containerd.disk.labels import LayerLabels
from spegel_gossip.stores.containerd.disk.rule import (
    IMPORT_FLOOR,
    Deletions,
    DiskState,
    KeptLayer,
    Limit,
    Rank,
    StoredCopy,
    choose_deletions,
    headroom,
    rank_of,
    refusing_limit,
)
from spegel_gossip.stores.containerd.disk.space import DEFAULT_FLOOR_PERCENT, DiskSpace, SpaceLimits
from spegel_gossip.stores.containerd.service import ManifestRecord
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import map_concurrently
from spegel_gossip.util.wakeups import sleep_until_beat

log = structlog.get_logger(__name__)

RELEASED_BYTES = Counter(
    "spegel_gossip_released_layer_bytes",
    "Size of the layers that the mirror had kept for peers, but deleted to stay within its disk limits.",
)

REVIEW_INTERVAL: Final = 1.0
"""Seconds between measurements. The mirror must free space before the kubelet's next check, every 10 s."""

FAST_REVIEW_INTERVAL: Final = 0.1
"""Seconds between measurements of a disk that is close to its floor."""

CLOSE_BYTES: Final = 1 << 30
"""A disk with less headroom is close to its floor. A fast disk writes this much in one `REVIEW_INTERVAL`."""

FILLING_PERCENT: Final = 14
"""While less than this share of a disk is free above its floor, the keeper tracks the images in use."""

REFRESH_INTERVAL: Final = 60.0
"""Seconds between reloads of containerd's labels, which can change without an event."""

LAYERS_PER_SECOND: Final = 1_000
"""The pace at which changes may reload the kept layers, unless a disk is filling."""

LOOKUP_TIMEOUT: Final = 0.5
"""Seconds for which a deletion waits to learn which layers peers hold."""

MAX_LOOKUPS: Final = 16

MAX_PULLS: Final = 1_024
"""At the limit, the layers of the oldest running pull no longer count as used."""

MAX_LOSSES: Final = 1_024
"""At the limit, `doctor` no longer counts the layer that was lost first."""


class CopyHolder(Protocol):
    """The spares and warm images, as the keeper sees them."""

    def stored_copies(self) -> Sequence[StoredCopy]: ...

    def snapshot_directory(self) -> Path | None: ...

    async def give_up(self, copy: StoredCopy) -> None: ...


class DiskKeeper:
    def __init__(
        self,
        labels: LayerLabels,
        limits: SpaceLimits,
        *,
        node: str,
        find_holders: Callable[[Digest], Awaitable[Collection[str]]],
    ) -> None:
        """`find_holders` returns the names of the other nodes that hold a blob."""
        self.labels, self.store, self.limits = labels, labels.store, limits
        self.use = ImageUseWatch(self.store)
        self.losses: BoundedTable[Digest, tuple[float, Limit]] = BoundedTable(MAX_LOSSES)
        """When and why each layer in use was deleted, or was not kept."""
        self._node, self._find_holders = node, find_holders
        self._copies: CopyHolder | None = None
        self._content = DiskGauge(self.store.content_directory)
        self._snapshots = DiskGauge(lambda: self._copies.snapshot_directory() if self._copies else None)
        self._pulls: BoundedTable[Digest, tuple[float, Collection[Digest]]] = BoundedTable(MAX_PULLS)
        self._deleting = trio.Lock()
        self._changed = trio.Event()
        self._collectable_at = -math.inf

    @property
    def may_store(self) -> bool:
        return self.labels.is_active or self._copies is not None

    def manage(self, copies: CopyHolder) -> None:
        self._copies = copies

    def note_change(self) -> None:
        """Schedule a check of the limits, because the mirror may store more than before."""
        self._changed.set()

    def note_pull(self, manifest: Digest, layers: Collection[Digest]) -> None:
        """Count a pull's layers as used, until containerd has created the pull's image."""
        self._pulls[manifest] = trio.current_time(), layers

    async def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, ImageChanged | ImageRemoved):
            self.use.expire()
        if not isinstance(event, PartialChanged) and (self.labels.kept or self.labels.may_discard()):
            self.note_change()

    def may_be_collecting(self) -> bool:
        """Return whether a disk was recently so full that a default kubelet would remove images."""
        return trio.current_time() < self._collectable_at + REFRESH_INTERVAL

    def measure(self, *, pull: int = 0) -> DiskState:
        """Return the disks and their floors, which is cheap. `state` adds what the mirror stores."""
        state = DiskState(
            limits=self.limits, content=self._content.measure(), snapshots=self._snapshots.measure()
        )
        use = self.use.known(may_be_old=not any(self._is_filling(disk, pull) for disk in state.disks))
        if any(disk.free < disk.share(DEFAULT_FLOOR_PERCENT) for disk in state.disks):
            self._collectable_at = trio.current_time()
        return replace(
            state,
            has_unused_images=bool(use.unused_layers and self.labels.kept),
            has_unpinned_import=bool(use.unpinned_imports),
        )

    def state(self, *, pull: int = 0) -> DiskState:
        use, since = self.use.known(may_be_old=True), trio.current_time() - PULL_TIMEOUT
        pulling = {
            layer
            for manifest, (at, layers) in self._pulls.items()
            if at > since and manifest in self.store.blobs() and manifest not in use.manifests
            for layer in layers
        }
        used = use.used_layers | pulling
        return replace(
            self.measure(pull=pull),
            layers=self.labels.kept,
            copies=self._stored_copies(),
            used_layers=used,
            unknown_layers={layer.digest for layer in self.labels.kept} - used - use.idle_layers,
            node=self._node,
        )

    def must_go(self, key: str, measured: DiskState) -> bool:
        """Return whether the rule deletes this copy now. `measured` is a new result of `measure`."""
        if not self._may_be_short(measured):
            return False
        causes = choose_deletions(self.state()).causes
        return any(isinstance(one, StoredCopy) and one.key == key for one in causes)

    async def keep(self, digest: Digest) -> None:
        """Keep the layers of a manifest if containerd has pulled it, even without requesting any blob."""
        for record, manifest in await self.labels.refresh():
            if record.digest == digest and manifest is not None:
                await self.keep_layers(record, manifest, is_pulled=True)

    async def keep_layers(self, record: ManifestRecord, manifest: Manifest, *, is_pulled: bool) -> None:
        """Label a manifest's layers, if they fit. See `LayerLabels.label`."""
        if self.labels.is_active:
            absent = [layer for layer in manifest.layers if layer.digest not in self.store.blobs()]
            state = replace(self.measure(), layers=self.labels.kept)
            limit = refusing_limit(state, sum(layer.size for layer in absent))
            if is_pulled and limit is Limit.LAYER_BUDGET:
                for layer in absent:
                    self.losses[layer.digest] = trio.current_time(), Limit.LAYER_BUDGET
            layers = [] if limit else [layer.digest for layer in manifest.layers]
            await self.labels.label(record, layers, is_pulled=is_pulled)
            self.note_change()

    async def make_room(
        self, *, pull: int = 0, added: Sequence[StoredCopy] = (), needed: Collection[Digest] = ()
    ) -> None:
        """Delete the layers and copies that `choose_deletions` selects for these arguments.

        Raises:
            ContentStoreError: containerd does not respond.
        """
        state = self.state(pull=pull)
        choose = partial(choose_deletions, pull=pull, added=added, needed=needed)
        deletions = choose(state)
        if not deletions.causes:
            await trio.lowlevel.checkpoint()
            return
        self.store.require_listed()
        may_cost_layers = bool(state.unknown_layers) or bool(deletions.layers)
        async with self._deleting:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.use.renew)
                holders = await self._look_up_holders() if may_cost_layers else {}
            # The renewal can show that layers are no longer in use, and those go before any copy.
            if not may_cost_layers and choose(self.state(pull=pull)).layers:
                holders = await self._look_up_holders()
            incomplete = self.labels.incomplete_manifests() & self.use.known(may_be_old=True).manifests
            state = replace(self.state(pull=pull), holders=holders, incomplete_images=incomplete)
            deletions = choose(state)
            await self._delete(deletions, state)
            self._content.count_freed(deletions.freed[Limit.CONTENT_DISK], before=state.content)
            self._snapshots.count_freed(deletions.freed[Limit.SNAPSHOT_DISK], before=state.snapshots)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.use.run)
            await self._review()

    async def _review(self) -> NoReturn:
        refreshed_at = -math.inf
        while True:
            state = self.measure()
            try:
                if is_stale := trio.current_time() >= refreshed_at + self._refresh_interval(state):
                    self._changed, refreshed_at = trio.Event(), trio.current_time()
                    await self.labels.release_unwanted()
                if is_stale or self._may_be_short(state):
                    await self.make_room()
            except ContentStoreError:  # The store reports its own outages.
                self.note_change()
            if not (self.labels.kept or self._stored_copies()):
                await self._changed.wait()
                state = self.measure()
            if any(self._is_filling(one) and headroom(state, one) < CLOSE_BYTES for one in state.disks):
                await trio.sleep(FAST_REVIEW_INTERVAL)
            else:
                await sleep_until_beat(REVIEW_INTERVAL)

    def _refresh_interval(self, measured: DiskState) -> float:
        """A pull changes the store every second, and each reload visits every kept layer."""
        if not self._changed.is_set():
            return REFRESH_INTERVAL
        if any(map(self._is_filling, measured.disks)):
            return 0.0
        return min(REFRESH_INTERVAL, len(self.labels.kept) // LAYERS_PER_SECOND)

    def _may_be_short(self, measured: DiskState) -> bool:
        """Check the limits cheaply, by leaving out the kept layers, of which a node can have thousands."""
        deletions = choose_deletions(replace(measured, copies=self._stored_copies()))
        return bool(deletions.causes) or Limit.CONTENT_DISK in deletions.exceeded

    def _stored_copies(self) -> Sequence[StoredCopy]:
        return self._copies.stored_copies() if self._copies else ()

    def _is_filling(self, disk: DiskSpace, pull: int = 0) -> bool:
        room = min(self.limits.floor.headroom(disk), IMPORT_FLOOR.headroom(disk))
        return room - pull < disk.share(FILLING_PERCENT)

    async def _look_up_holders(self) -> dict[Digest, Collection[str]]:
        """Return the holders of each kept layer whose lookup ends within `LOOKUP_TIMEOUT`."""
        holders: dict[Digest, Collection[str]] = {}

        async def look_up(layer: KeptLayer) -> None:
            holders[layer.digest] = await self._find_holders(layer.digest)

        with trio.move_on_after(LOOKUP_TIMEOUT):
            await map_concurrently(look_up, self.labels.kept, limit=MAX_LOOKUPS)
        return holders

    async def _delete(self, deletions: Deletions, state: DiskState) -> None:
        # The layers come first, because a single garbage collection deletes them all.
        if layers := deletions.layers:
            await self.labels.release([layer.digest for layer in layers])
            size = sum(layer.size for layer in layers)
            RELEASED_BYTES.inc(size)
            log.info("deleted retained layers to free disk space", layers=len(layers), bytes=size)
        for one, limit in deletions.causes.items():
            if isinstance(one, KeptLayer):
                if rank_of(one, state) is not Rank.UNUSED_LAYER:
                    self.losses[one.digest] = trio.current_time(), limit
            elif self._copies is not None:
                await self._copies.give_up(one)
