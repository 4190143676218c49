"""One node of a `virtual_swarm`: its links, its download slots, its fetches."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from spegel_gossip.routing.swarm.downloads import Downloads
from spegel_gossip.routing.swarm.node import SwarmNode
from spegel_gossip.routing.swarm.request import SwarmRequest
from spegel_gossip.routing.swarm.uplink import Upload

SLOTS: Final = 3
"""containerd's limit on concurrent downloads."""

COMMIT_DELAY: Final = 0.02
"""Seconds that a commit takes."""

REGISTRY: Final = "registry"
"""The source name of a download from the registry."""


@dataclass(slots=True)
class Link:
    """A link that sends chunks sequentially, at a rate in bytes per second."""

    rate: float
    free_at: float = 0.0
    sent: int = 0

    def send(self, count: int, now: float) -> float:
        """Queue `count` bytes, and return when they will have been sent."""
        self.free_at = max(self.free_at, now) + count / self.rate
        self.sent += count
        return self.free_at


@dataclass(slots=True)
class Fetch:
    """One blob at one node, from containerd's request to its commit."""

    blob: int
    request: SwarmRequest
    """containerd's current or most recent request."""
    offset: int = 0
    requested_at: float = 0.0
    """When containerd's current request began."""
    requested_offset: int = 0
    """The offset at `requested_at`."""
    source: str = ""
    """The name of the sending node, or `registry`; empty if there is no source."""
    arrived_at: float = -1.0
    """When the last chunk arrived."""
    grown_at: float = 0.0
    """The time from which the source's stall timeout is measured."""
    in_transit_until: float = 0.0
    """Until when a chunk is in transit from a peer. The peer does not count as silent before then."""
    buffered: int = 0
    """Bytes of the next step that have arrived from a peer."""
    upload: Upload | None = None
    """The source's view of this transfer."""
    checked_at: float = 0.0
    checked_bytes: int = 0
    """The bytes received as of `checked_at`."""
    stamp: int = 0
    """The node's sequence number among the receivers of the blob."""
    turn: int = 0
    """Incremented on each change of source, to invalidate events scheduled for the old source."""
    requests: int = 0
    """Incremented on each request from containerd, to invalidate events scheduled for older requests."""
    has_slot: bool = False
    is_done: bool = False
    is_leased: bool = False
    """Whether a ring owner granted a lease for the registry download."""
    has_upstream_bytes: bool = False
    """Whether the current request to the registry has received bytes."""
    is_open: bool = False
    """A request to the mirror is open."""

    @property
    def delivered(self) -> int:
        """The offset, including bytes that containerd has not written yet."""
        return self.offset + self.buffered

    @property
    def waiting_since(self) -> float:
        """The time since which the request has received no bytes."""
        return max(self.requested_at, self.arrived_at)

    @property
    def has_no_bytes(self) -> bool:
        """Whether the current request has received no bytes."""
        return self.arrived_at < self.requested_at


class VirtualNode:
    """A simulated node with links, download slots and downloads, driven by a real `SwarmNode`."""

    def __init__(self, name: str, rate: float, swarm: SwarmNode) -> None:
        self.name = name
        self.swarm = swarm
        self.wakes_at = float("inf")
        """When the next timer of `swarm` is due."""
        self.uplink, self.downlink = Link(rate), Link(rate)
        self.is_alive = True
        self.side = ""
        """The node's side of a network partition. Nodes on different sides cannot communicate."""
        self.can_serve_partial = True
        """False if the mirror cannot read containerd's content directory to serve partial copies."""
        self.upstream_rate = float("inf")
        """The node's maximum rate from the registry. At 0, downloads hang without an error."""
        self.commit_delay = COMMIT_DELAY
        self.fetches: dict[int, Fetch] = {}
        self.readers: dict[int, dict[str, None]] = {}
        """The readers of this node's partial copies, by blob."""
        self.slots = SLOTS
        self.queue: deque[Callable[[], None]] = deque()
        self.tails: dict[int, list[Callable[[], None]]] = {}
        self.finished_at: float | None = None

    @property
    def downloads(self) -> Downloads:
        """The node's download tracker."""
        return self.swarm.downloads

    @property
    def partial_uploads(self) -> int:
        """The number of running uploads of partial copies."""
        return sum(map(len, self.readers.values()))
