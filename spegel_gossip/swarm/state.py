"""What a node knows about its own downloads: each request, each lease, and the pull that they belong to."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.history import Rates, Stopwatch
from spegel_gossip.swarm.messages import Turn
from spegel_gossip.swarm.owner_choice import OwnerChoice
from spegel_gossip.swarm.pieces import MIN_PIECE, STEP_BYTES, Window, piece_size
from spegel_gossip.swarm.schedule import Schedule, Trial
from spegel_gossip.util.bounded import BoundedTable

MAX_BLOBS: Final = 1_024
"""Maximum number of blobs for which a node remembers a lease or an early end, or a pull its size."""


class Ending(Enum):
    """Why a request ends before its last byte."""

    REGISTRY = auto()
    """containerd must fetch the rest from the registry."""

    STEP_ASIDE = auto()
    """containerd must use the download slot for another blob, and then ask again."""


@dataclass(slots=True, eq=False, kw_only=True)
class Fetch:
    """One request from containerd. `SwarmNode` writes it, and the driver acts on it."""

    digest: Digest
    key: PackedKey
    size: int
    start: int
    offset: int
    """The number of the blob's bytes that containerd has, or has been sent."""

    started_at: float
    ended_at: float = math.inf
    pull: Pull
    owner: OwnerChoice
    slot: int = 0
    report_id: int = 0
    can_serve: bool = True
    is_manifest: bool = False
    ending: Ending | None = None
    has_deal: bool = False
    is_searching: bool = False
    """Whether the driver is looking for holders, because no owner responds."""

    sources: tuple[str, ...] = ()
    holders: tuple[str, ...] = ()
    is_queued: bool = False
    wants_pieces: bool = False
    failed: dict[str, bool] = field(default_factory=dict)
    """The sources that have failed, and whether each would fail again."""

    window: Window | None = None
    """The pieces in memory, once the request reads pieces. Until then it streams from one of `holders`."""

    stored: int = 0
    """The number of bytes that containerd has written."""

    @property
    def is_small(self) -> bool:
        """Whether the blob is read only from a complete copy."""
        return self.is_manifest or self.size <= MIN_PIECE

    @property
    def has_bytes(self) -> bool:
        return self.offset > self.start

    @property
    def remaining(self) -> int:
        return max(0, self.size - self.offset)

    @property
    def in_transit(self) -> int:
        """By how much healthy peers can trail: a piece on each link, and a write unless one has all bytes."""
        links = 0 if self.window is None else len(self.sources)
        return min(self.remaining, links * piece_size(self.size) + STEP_BYTES * (not self.holders))

    def forgive(self) -> bool:
        """Give the sources that may have recovered another chance, and return whether there are any."""
        before, self.failed = self.failed, {name: True for name, is_final in self.failed.items() if is_final}
        return len(self.failed) < len(before)


@dataclass(slots=True, kw_only=True)
class Lease:
    """This node's download of a blob from the registry."""

    fetch: Fetch
    """The request that got the lease."""

    offset: int
    queued_at: float
    """When the download last joined containerd's queue."""

    started_at: float
    """The same, or when it was last seen waiting for a slot."""

    is_announced: bool
    """Whether containerd has had its 404. A response that has begun must end first."""

    is_active: bool = True
    is_queued: bool = False
    """What the owners were last told."""

    reported_at: float = -math.inf
    written_at: float = -math.inf
    stopwatch: Stopwatch | None = None

    @property
    def has_bytes(self) -> bool:
        return self.offset > self.fetch.offset

    @property
    def is_waiting(self) -> bool:
        return self.is_active and not self.has_bytes

    @property
    def is_unfinished(self) -> bool:
        return self.is_active and self.offset < self.fetch.size


class Fallback(Enum):
    """When a pull leaves its peers."""

    WHEN_LATE = auto()
    WHEN_STALLED = auto()
    """Traffic to the registry costs more than time, or the registry is unknown."""

    LAST_RESORT = auto()
    """The registry is down, or may lack the image."""


class Upstream(NamedTuple):
    """Where a blob's request goes after a 404. The requests with one upstream count as one pull."""

    registry: str = ""
    repository: str = ""
    fallback: Fallback = Fallback.WHEN_STALLED


@dataclass(slots=True, eq=False)
class Pull:
    upstream: Upstream
    id: int
    owner: OwnerChoice
    started_at: float
    active_at: float
    fallback: Fallback
    schedule: Schedule
    fetches: dict[Fetch, None] = field(default_factory=dict)
    """The open requests."""

    sizes: BoundedTable[Digest, int] = field(default_factory=lambda: BoundedTable(MAX_BLOBS))
    rates: BoundedTable[Digest, Rates] = field(default_factory=lambda: BoundedTable(MAX_BLOBS))
    has_blobs: bool = False
    """Whether the pull is past its manifests."""

    has_queued: bool = False
    """Whether it has waited for nothing but queued leases, so that any of its bytes may be in transit."""

    received: int = 0
    completed: int = 0
    """With `received`, the blobs and bytes that have arrived since the last tick."""

    silent_for: float = 0.0
    lag: float = 0.0
    """Positive if ticks have taken over twice their interval, so that the mirror is short of CPU."""

    is_impatient: bool = False
    """Whether the pull has been slow, and so no longer relies on one source for a blob."""

    turn: Turn | None = None
    """The owner's latest response."""

    asked_at: float = -math.inf
    wanted: Fetch | None = None
    """The request that the pull would like to try at the registry."""

    is_checking: bool = False
    """Whether the registry is being probed, or was probed in vain for a last resort."""

    trials: int = 0
    trial: tuple[Trial, Lease] | None = None
    has_left: bool = False
    """Whether all of the pull's requests go to the registry."""

    @property
    def in_transit(self) -> int:
        return sum(fetch.in_transit for fetch in self.fetches)
