"""The disk's rule: while a limit is exceeded, delete content that counts against it, in `Rank` order.

The rule upholds three laws. If two laws conflict, the earlier law wins:

1. The mirror's content never causes an eviction. It is deleted when pulls or other data need the space.
2. The mirror's content never makes the kubelet remove an image that no pull can restore.
3. Running images keep their layers.

The mirror removes no pulled image, and never takes extra space to trigger the kubelet's garbage collection.
A large pull can use up the free space before the kubelet removes unused images. The mirror must then delete
kept layers of running images.
"""

import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple

from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.disk.space import DiskSpace, FreeSpaceFloor, SpaceLimits

SOFT_FLOOR: Final = FreeSpaceFloor(percent=15.5)
"""Halfway between the points at which a default kubelet removes unused images and evicts pods."""

IMPORT_FLOOR: Final = FreeSpaceFloor(percent=16.5)
"""Above the 16 % at which a default kubelet removes images, because data grows between two measurements."""


class Rank(IntEnum):
    """The order of deletion. A new copy displaces only lower ranks, so copies never take turns."""

    STORED_BASE = auto()
    NEW_BASE = auto()
    """A build is reading this base, so it does displace the stored bases."""

    UNUSED_LAYER = auto()
    UNFINISHED_COPY = auto()
    UNUSED_SPARE = auto()
    WARM_IMAGE = auto()
    USED_SPARE = auto()

    UNKNOWN_LAYER = auto()
    """containerd has not said whether a container or a volume uses the layer."""

    USED_LAYER = auto()
    """These layers are deleted last, because no pull restores a layer that is already unpacked."""


class Limit(Enum):
    CONTENT_DISK = auto()
    """The floor of the content store's file system."""

    SNAPSHOT_DISK = auto()
    """The floor of the snapshots' file system, if it is known to differ from the content store's."""

    SNAPSHOT_INODES = auto()
    LAYER_BUDGET = auto()
    COPY_BUDGET = auto()


_LAYER_LIMITS: Final = (Limit.CONTENT_DISK, Limit.LAYER_BUDGET)


@dataclass(frozen=True, slots=True, kw_only=True)
class KeptLayer:
    """A layer that containerd would have discarded, and that the mirror's labels keep on disk."""

    digest: Digest
    size: int
    pulled_at: float
    """The Unix time at which the newest image that uses this layer was pulled."""

    is_latest: bool = False
    """Whether the layer belongs to a repository's most recently pulled image, which a pod may soon use."""

    manifests: frozenset[Digest] = frozenset()
    """The manifests that list the layer. A layer without manifests counts as an image of its own."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class StoredCopy:
    """A spare or a warm image. Its sizes leave out what containerd stores for the node's own images."""

    key: str
    rank: Rank

    dispensability: float = 0
    """Within a rank, the copy with the highest value is deleted first."""

    blobs: Mapping[Digest, int]
    snapshots: Mapping[Digest, int] = field(default_factory=dict)
    inodes: Mapping[Digest, int] = field(default_factory=dict)


type Holding = KeptLayer | StoredCopy
type _Costs = dict[tuple[Limit, Digest, str], int]
"""The bytes or inodes that each blob or snapshot takes from a limit. Shared content counts once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskState:
    limits: SpaceLimits

    content: DiskSpace | None
    """The content store's disk, or None if it cannot be measured. The mirror then stores nothing new."""

    snapshots: DiskSpace | None = None

    layers: Sequence[KeptLayer] = ()
    copies: Sequence[StoredCopy] = ()

    used_layers: Collection[Digest] = ()
    """The layers of containers, of image volumes, of pinned images and of running pulls."""

    unknown_layers: Collection[Digest] = ()

    incomplete_images: Collection[Digest] = ()
    """The manifests of the images that lack a layer already."""

    has_unused_images: bool = False
    """Whether the kubelet could remove images, so that the mirror would delete fewer kept layers."""

    has_unpinned_import: bool = False

    node: str = ""
    holders: Mapping[Digest, Collection[str]] = field(default_factory=dict)
    """The other nodes that are known to hold each layer."""

    @property
    def has_two_disks(self) -> bool:
        return bool(self.content and self.snapshots and self.content.device != self.snapshots.device)

    @property
    def disks(self) -> list[DiskSpace]:
        disks = [self.content, self.snapshots] if self.has_two_disks else [self.content]
        return [one for one in disks if one is not None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Deletions:
    causes: Mapping[Holding, Limit]
    """The layers and copies to delete, in order, each with the limit that requires its deletion."""

    freed: Mapping[Limit, int]

    exceeded: frozenset[Limit]
    """The limits that stay exceeded after the deletions. With `added` copies, only those copies' limits."""

    @property
    def layers(self) -> list[KeptLayer]:
        return [one for one in self.causes if isinstance(one, KeptLayer)]


def choose_deletions(
    state: DiskState, *, pull: int = 0, added: Sequence[StoredCopy] = (), needed: Collection[Digest] = ()
) -> Deletions:
    """Choose deletions so that the limits hold with `pull` more bytes on disk, and with the `added` copies.

    The `needed` layers and the layers of the `added` copies are never chosen. An added copy displaces only
    content of a lower rank.
    """
    kept = {layer.digest for layer in state.layers}
    stored: list[Holding] = [*state.layers, *state.copies]
    costs = {one: _costs(one, state, kept) for one in (*stored, *added)}
    owners = Counter(part for one in costs.values() for part in one)
    before, after = _totals(costs[one] for one in stored), _totals(costs.values())
    room = _room(state, before, may_yield=not added)
    if state.content is not None:
        room[Limit.CONTENT_DISK] -= pull
    room[Limit.SNAPSHOT_DISK] -= pull
    relevant = set(_totals(costs[one] for one in added) if added else Limit)
    for limit in Limit:
        room[limit] -= after[limit] - before[limit]

    staying = {*needed, *(blob for one in added for blob in one.blobs)}
    below = min((one.rank for one in added), default=math.inf)
    causes: dict[Holding, Limit] = {}
    freed = Counter[Limit]()
    for rank in Rank:
        if rank >= below or all(room[limit] + freed[limit] >= 0 for limit in relevant):
            break
        shortage = -min(room[limit] + freed[limit] for limit in _LAYER_LIMITS)
        ordered: list[Holding] = [*_ordered_copies(state, rank), *_ordered_layers(state, rank, shortage)]
        for one in ordered:
            if isinstance(one, KeptLayer) and one.digest in staying:
                continue
            limits = (limit for limit, *_ in costs[one] if limit in relevant)
            cause = next((limit for limit in limits if room[limit] + freed[limit] < 0), None)
            if cause is None:
                continue
            causes[one] = cause
            for part, size in costs[one].items():
                owners[part] -= 1
                if not owners[part]:
                    freed[part[0]] += size
    exceeded = frozenset(limit for limit in relevant if room[limit] + freed[limit] < 0)
    return Deletions(causes=causes, freed=freed, exceeded=exceeded)


def refusing_limit(state: DiskState, size: int) -> Limit | None:
    """Return the limit that forbids keeping `size` more bytes of layers, even in place of older layers."""
    disk, budget = state.content, state.limits.layer_budget
    if budget is not None and size > budget:
        return Limit.LAYER_BUDGET
    if disk is None or (room := headroom(state, disk)) < 0 or not has_inodes(state):
        return Limit.CONTENT_DISK
    return Limit.CONTENT_DISK if size > room + sum(layer.size for layer in state.layers) else None


def has_inodes(state: DiskState) -> bool:
    """Return whether the content disk has inodes for new blobs. Deleting old blobs would free hardly any."""
    return state.content is None or state.limits.floor.inode_headroom(state.content) >= 0


def headroom(state: DiskState, disk: DiskSpace, *, may_yield: bool = True) -> int:
    """Return the free bytes above the current floor. The result is negative below the floor.

    While the node has unused images, the default floor drops to `SOFT_FLOOR`. The kubelet then removes those
    images before the mirror has deleted every kept layer. While the kubelet could also remove an imported
    image, every floor is at least `IMPORT_FLOOR`.
    """
    floor = state.limits.floor
    if state.has_unpinned_import:
        return min(floor.headroom(disk), IMPORT_FLOOR.headroom(disk))
    if may_yield and floor.is_soft and state.has_unused_images:
        return SOFT_FLOOR.headroom(disk)
    return floor.headroom(disk)


def rank_of(layer: KeptLayer, state: DiskState) -> Rank:
    if layer.digest in state.used_layers:
        return Rank.USED_LAYER
    return Rank.UNKNOWN_LAYER if layer.digest in state.unknown_layers else Rank.UNUSED_LAYER


def copy_bytes(state: DiskState) -> int:
    """Return the bytes that the copies take from their budget."""
    kept = {layer.digest for layer in state.layers}
    return _totals(_costs(one, state, kept) for one in state.copies)[Limit.COPY_BUDGET]


def _ordered_copies(state: DiskState, rank: Rank) -> list[StoredCopy]:
    return sorted((one for one in state.copies if one.rank is rank), key=lambda one: -one.dispensability)


def _ordered_layers(state: DiskState, rank: Rank, shortage: float) -> list[KeptLayer]:
    """Return a rank's layers image by image, because a node offers a tag only while it has every layer.

    A shared layer is deleted with the last of its images. Layers that no complete image needs come first.
    """
    layers = [layer for layer in state.layers if rank_of(layer, state) is rank]
    if not layers:
        return []
    lost = set(state.incomplete_images)
    lost.update(*(layer.manifests for layer in state.layers if rank_of(layer, state) < rank))
    users = {layer: (layer.manifests or {layer.digest}) - lost for layer in layers}
    images: dict[Digest, list[KeptLayer]] = defaultdict(list)
    for layer in layers:
        for manifest in users[layer]:
            images[manifest].append(layer)

    def position(manifest: Digest) -> _ImagePosition:
        parts = images[manifest]
        peers = min((state.holders.get(layer.digest, ()) for layer in parts), key=len)
        own_bytes = sum(layer.size for layer in parts if len(users[layer]) == 1)
        share = sum(layer.size / len(users[layer]) for layer in parts)
        is_too_small = rank is Rank.USED_LAYER and own_bytes < shortage
        return _ImagePosition(
            is_latest=all(layer.is_latest for layer in parts),
            is_only_holder=not peers,
            is_last_holder=_last_holder(manifest, [state.node, *peers]) == state.node,
            smallness=-share if is_too_small else -math.inf,
            pulled_at=min(layer.pulled_at for layer in parts),
            manifest=str(manifest),
        )

    turns = {manifest: turn for turn, manifest in enumerate(sorted(images, key=position), start=1)}
    layers.sort(key=lambda layer: len(layer.manifests))
    return sorted(layers, key=lambda layer: max((turns[one] for one in users[layer]), default=0))


class _ImagePosition(NamedTuple):
    """Within a rank, the image with the lowest position loses its layers first."""

    is_latest: bool
    is_only_holder: bool
    is_last_holder: bool

    smallness: float
    """Keeps most running images complete: first an image that frees enough alone, and then the largest."""

    pulled_at: float
    manifest: str


def _last_holder(manifest: Digest, holders: Iterable[str]) -> str:
    """Nodes often run short of space together. A hash picks the node that deletes an image last."""
    return max(holders, key=lambda name: hashlib.sha256(f"{manifest} {name}".encode()).digest())


def _costs(holding: Holding, state: DiskState, kept: Collection[Digest]) -> _Costs:
    if isinstance(holding, KeptLayer):
        return {(limit, holding.digest, "blob"): holding.size for limit in _LAYER_LIMITS}
    costs: _Costs = {}
    for digest, size in holding.blobs.items():
        costs[Limit.CONTENT_DISK, digest, "blob"] = size
        costs[Limit.COPY_BUDGET, digest, "blob"] = 0 if digest in kept else size
    disk = Limit.SNAPSHOT_DISK if state.has_two_disks else Limit.CONTENT_DISK
    for digest, size in holding.snapshots.items():
        costs[disk, digest, "snapshot"] = costs[Limit.COPY_BUDGET, digest, "snapshot"] = size
    for digest, count in holding.inodes.items():
        costs[Limit.SNAPSHOT_INODES, digest, "snapshot"] = 2 * count  # includes the reserve; see `_room`
    return costs


def _totals(costs: Iterable[_Costs]) -> Counter[Limit]:
    totals = Counter[Limit]()
    for (limit, *_), size in {part: size for one in costs for part, size in one.items()}.items():
        totals[limit] += size
    return totals


def _room(state: DiskState, taken: Mapping[Limit, int], *, may_yield: bool) -> dict[Limit, float]:
    """Return each limit's headroom. A new copy never lowers the floor: the kubelet would remove it first."""
    limits, room = state.limits, dict.fromkeys(Limit, math.inf)
    room[Limit.CONTENT_DISK] = headroom(state, state.content, may_yield=may_yield) if state.content else 0
    room[Limit.COPY_BUDGET] = limits.copy_budget - taken[Limit.COPY_BUDGET]
    if limits.layer_budget is not None:
        room[Limit.LAYER_BUDGET] = limits.layer_budget - taken[Limit.LAYER_BUDGET]
    if (disk := state.snapshots) is not None:
        # No manifest tells how many files a pull will create, so no inodes can be freed in advance.
        # Instead, warm images leave as many inodes above the floor as they take.
        room[Limit.SNAPSHOT_INODES] = limits.floor.inode_headroom(disk) - taken[Limit.SNAPSHOT_INODES] // 2
        if state.has_two_disks:
            room[Limit.SNAPSHOT_DISK] = headroom(state, disk, may_yield=may_yield)
    return room
