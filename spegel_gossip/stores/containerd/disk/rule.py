"""The rule for the disk: while a limit is exceeded, delete what counts against it, in the order of `Rank`.

The rule upholds three laws, of which an earlier one wins:

1. What the mirror stores never causes an eviction, and gives way to pulls and to data that grows.
2. It never gets an image collected that no pull can bring back.
3. Running images keep their layers.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.disk.space import DiskSpace, FreeSpaceFloor, SpaceLimits

SOFT_FLOOR: Final = FreeSpaceFloor(percent=15.5)
"""Halfway between the points at which a default kubelet removes unused images and evicts pods."""

IMPORT_FLOOR: Final = FreeSpaceFloor(percent=16.5)
"""As far above the point at which it removes images, because data grows between two measurements."""


class Rank(IntEnum):
    """The order of deletion. A new copy displaces only lower ranks, so no two displace each other."""

    UNUSED_LAYER = auto()
    UNFINISHED_COPY = auto()
    UNUSED_SPARE = auto()
    WARM_IMAGE = auto()
    USED_SPARE = auto()

    USED_LAYER = auto()
    """These go last, because no pull restores a layer that is already unpacked."""


class Limit(Enum):
    CONTENT_DISK = auto()
    """The floor of the content store's file system."""

    SNAPSHOT_DISK = auto()
    """The floor of the snapshots' file system, if that is known to be another."""

    SNAPSHOT_INODES = auto()
    LAYER_BUDGET = auto()
    COPY_BUDGET = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class KeptLayer:
    """A layer that containerd would have discarded, and that the mirror's labels keep on disk."""

    digest: Digest
    size: int
    pulled_at: float
    """The Unix time at which the newest image that uses this layer was pulled."""

    is_latest: bool = False
    """Whether it belongs to the last image pulled from a repository, which a pod may be about to use."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class StoredCopy:
    """A spare or a warm image. Its sizes leave out what containerd stores for the node's own images."""

    key: str
    rank: Rank

    dispensability: float = 0
    """Within a rank, the highest goes first."""

    blobs: Mapping[Digest, int]
    snapshots: Mapping[Digest, int] = field(default_factory=dict)
    inodes: Mapping[Digest, int] = field(default_factory=dict)


Holding = KeptLayer | StoredCopy
_Costs = dict[tuple[Limit, Digest, str], int]
"""The bytes or inodes that each blob or snapshot takes from a limit. Holdings that share it pay once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskState:
    limits: SpaceLimits

    content: DiskSpace | None
    """None if it cannot be measured. Nothing new fits then."""

    snapshots: DiskSpace | None = None

    layers: Sequence[KeptLayer] = ()
    copies: Sequence[StoredCopy] = ()

    used_layers: Collection[Digest] = ()
    """The layers of containers, of image volumes, of pinned images and of running pulls."""

    has_unused_images: bool = False
    """Whether the kubelet has images to remove, which would save kept layers."""

    has_unpinned_import: bool = False

    node: str = ""
    holders: Mapping[Digest, Collection[str]] = field(default_factory=dict)
    """The other nodes that are known to hold each layer."""

    @property
    def has_two_disks(self) -> bool:
        return bool(self.content and self.snapshots and self.content.device != self.snapshots.device)

    @property
    def disks(self) -> list[DiskSpace]:
        return [one for one in (self.content, self.snapshots if self.has_two_disks else None) if one]


@dataclass(frozen=True, slots=True, kw_only=True)
class Deletions:
    causes: Mapping[Holding, Limit]
    """What to delete, in order, each with the limit for which it goes."""

    freed: Mapping[Limit, int]

    exceeded: frozenset[Limit]
    """The limits that are exceeded even then. With `added` copies, only those that they count against."""


def choose_deletions(
    state: DiskState, *, pull: int = 0, added: Sequence[StoredCopy] = (), needed: Collection[Digest] = ()
) -> Deletions:
    """Return what must go, so that the limits hold after a pull has written `pull` bytes, or with new copies.

    The `needed` layers stay. So do those of the `added` copies, and whatever is not of a lower rank.
    """
    kept = {layer.digest for layer in state.layers}
    stored: list[Holding] = [*state.layers, *state.copies]
    costs = {one: _costs(one, state, kept) for one in (*stored, *added)}
    owners = Counter(part for one in costs.values() for part in one)
    before, after = _totals(costs[one] for one in stored), _totals(costs.values())
    room = _room(state, before, may_yield=not added)
    room[Limit.CONTENT_DISK] -= pull if state.content else 0
    room[Limit.SNAPSHOT_DISK] -= pull
    relevant = set(_totals(costs[one] for one in added) if added else Limit)
    for limit in Limit:
        room[limit] -= after[limit] - before[limit]

    staying = {*needed, *(blob for one in added for blob in one.blobs)}
    below = min((one.rank for one in added), default=math.inf)
    causes: dict[Holding, Limit] = {}
    freed = Counter[Limit]()
    for one in sorted(stored, key=lambda one: _position(one, state)):
        if rank_of(one, state) >= below or (isinstance(one, KeptLayer) and one.digest in staying):
            continue
        limits = (limit for limit, *_ in costs[one] if limit in relevant and room[limit] + freed[limit] < 0)
        if (cause := next(limits, None)) is not None:
            causes[one] = cause
            for part, size in costs[one].items():
                owners[part] -= 1
                freed[part[0]] += 0 if owners[part] else size
    exceeded = frozenset(limit for limit in relevant if room[limit] + freed[limit] < 0)
    return Deletions(causes=causes, freed=freed, exceeded=exceeded)


def refusing_limit(state: DiskState, size: int) -> Limit | None:
    """Return the limit that forbids keeping `size` more bytes of layers, which may displace earlier ones."""
    disk, budget = state.content, state.limits.layer_budget
    if budget is not None and size > budget:
        return Limit.LAYER_BUDGET
    if disk is None or (room := headroom(state, disk)) < 0 or not has_inodes(state):
        return Limit.CONTENT_DISK
    return Limit.CONTENT_DISK if size > room + sum(layer.size for layer in state.layers) else None


def has_inodes(state: DiskState) -> bool:
    """Deleting blobs frees hardly any inodes, so a lack of them beside the blobs only stops new ones."""
    return state.content is None or state.limits.floor.inode_headroom(state.content) >= 0


def headroom(state: DiskState, disk: DiskSpace, *, may_yield: bool = True) -> int:
    """Return the free bytes above the floor that applies now, which are negative below it.

    The default floor yields while the kubelet has unused images. It then removes those, and need not wait
    until no kept layer is left. No floor lets it begin while it would also remove an imported image.
    """
    floor = state.limits.floor
    if state.has_unpinned_import:
        return min(floor.headroom(disk), IMPORT_FLOOR.headroom(disk))
    return (SOFT_FLOOR if may_yield and floor.is_soft and state.has_unused_images else floor).headroom(disk)


def rank_of(holding: Holding, state: DiskState) -> Rank:
    if isinstance(holding, StoredCopy):
        return holding.rank
    return Rank.USED_LAYER if holding.digest in state.used_layers else Rank.UNUSED_LAYER


def copy_bytes(state: DiskState) -> int:
    """Return what the copies take from their budget."""
    kept = {layer.digest for layer in state.layers}
    return _totals(_costs(one, state, kept) for one in state.copies)[Limit.COPY_BUDGET]


def _position(holding: Holding, state: DiskState) -> tuple[float, ...]:
    """Within a rank, the layers of superseded images go first, and then those that peers hold, oldest first.

    Nodes often run short of space together, and could delete every copy of a layer. So a hash picks one of
    its holders, which deletes it later than the others do.
    """
    if isinstance(holding, StoredCopy):
        return holding.rank, -holding.dispensability
    peers = state.holders.get(holding.digest, ())
    is_last = not peers or state.node == max(
        [state.node, *peers], key=lambda name: hashlib.sha256(f"{holding.digest} {name}".encode()).digest()
    )
    return rank_of(holding, state), holding.is_latest, not peers, is_last, holding.pulled_at


def _costs(holding: Holding, state: DiskState, kept: Collection[Digest]) -> _Costs:
    if isinstance(holding, KeptLayer):
        limits = Limit.CONTENT_DISK, Limit.LAYER_BUDGET
        return {(limit, holding.digest, "blob"): holding.size for limit in limits}
    costs: _Costs = {}
    for digest, size in holding.blobs.items():
        costs[Limit.CONTENT_DISK, digest, "blob"] = size
        costs[Limit.COPY_BUDGET, digest, "blob"] = 0 if digest in kept else size
    disk = Limit.SNAPSHOT_DISK if state.has_two_disks else Limit.CONTENT_DISK
    for digest, size in holding.snapshots.items():
        costs[disk, digest, "snapshot"] = costs[Limit.COPY_BUDGET, digest, "snapshot"] = size
    for digest, count in holding.inodes.items():
        costs[Limit.SNAPSHOT_INODES, digest, "snapshot"] = 2 * count  # its own, and its reserve
    return costs


def _totals(costs: Iterable[_Costs]) -> Counter[Limit]:
    totals = Counter[Limit]()
    for (limit, *_), size in {part: size for one in costs for part, size in one.items()}.items():
        totals[limit] += size
    return totals


def _room(state: DiskState, taken: Mapping[Limit, int], *, may_yield: bool) -> dict[Limit, float]:
    """A copy never makes the floor yield, because the kubelet would remove that copy first."""
    limits, room = state.limits, dict.fromkeys(Limit, math.inf)
    room[Limit.CONTENT_DISK] = headroom(state, state.content, may_yield=may_yield) if state.content else 0
    room[Limit.COPY_BUDGET] = limits.copy_budget - taken[Limit.COPY_BUDGET]
    if limits.layer_budget is not None:
        room[Limit.LAYER_BUDGET] = limits.layer_budget - taken[Limit.LAYER_BUDGET]
    if (disk := state.snapshots) is not None:
        # No manifest tells how many files a pull will create, so none can be freed for it in advance.
        # Instead, warm images leave as many inodes above the floor as they take.
        room[Limit.SNAPSHOT_INODES] = limits.floor.inode_headroom(disk) - taken[Limit.SNAPSHOT_INODES] // 2
        if state.has_two_disks:
            room[Limit.SNAPSHOT_DISK] = headroom(state, disk, may_yield=may_yield)
    return room
