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
"""Requests at once, as containerd has it."""

COMMIT_DELAY: Final = 0.02
"""Seconds that a commit takes."""

REGISTRY: Final = "registry"
"""What a fetch from upstream has for a source."""


@dataclass(slots=True)
class Link:
    """Sends one thing after the other, at a rate in bytes a second."""

    rate: float
    free_at: float = 0.0
    sent: int = 0

    def send(self, count: int, now: float) -> float:
        """Return when so many bytes are through."""
        self.free_at = max(self.free_at, now) + count / self.rate
        self.sent += count
        return self.free_at


@dataclass(slots=True)
class Fetch:
    """One blob at one node, from containerd's request to its commit."""

    blob: int
    request: SwarmRequest
    """containerd's present one, or the last."""
    offset: int = 0
    asked_at: float = 0.0
    """When containerd's present request began."""
    asked_with: int = 0
    """What it had then."""
    source: str = ""
    """Who sends: a node, or `registry`; empty while nobody does."""
    arrived_at: float = -1.0
    """When the last step came."""
    grown_at: float = 0.0
    """From when the patience with the source counts."""
    drips_until: float = 0.0
    """Until when bytes of a step come from a node: to whoever waits for a byte it is not silent."""
    buffered: int = 0
    """Bytes of the next step that have arrived from a peer."""
    upload: Upload | None = None
    """The source's view of this transfer."""
    looked_at: float = 0.0
    had: int = 0
    """What it had then."""
    stamp: int = 0
    """Its place among those who receive it."""
    turn: int = 0
    """Rises with each change of the source, so that what an older one planned is not done."""
    requests: int = 0
    """Rises with each request of containerd's, so that what was planned for an older one is not done."""
    has_slot: bool = False
    is_done: bool = False
    is_leased: bool = False
    """Its fetch from upstream was counted by an owner."""
    has_upstream_given: bool = False
    """Its present request to the registry brought bytes."""
    is_open: bool = False
    """A request to the mirror is open."""

    @property
    def delivered(self) -> int:
        """The offset, including bytes that containerd has not written yet."""
        return self.offset + self.buffered

    @property
    def waits_since(self) -> float:
        """Since when its request has had no byte."""
        return max(self.asked_at, self.arrived_at)

    @property
    def is_byteless(self) -> bool:
        """Whether its present request has had no byte."""
        return self.arrived_at < self.asked_at


class VirtualNode:
    """One node: its links, its slots, its fetches, and its part in the swarm, which is the product's."""

    def __init__(self, name: str, rate: float, swarm: SwarmNode) -> None:
        self.name = name
        self.swarm = swarm
        self.wakes_at = float("inf")
        """When `swarm` does what is due."""
        self.uplink, self.downlink = Link(rate), Link(rate)
        self.is_alive = True
        self.side = ""
        """Nothing passes between nodes of different sides."""
        self.can_serve_partial = True
        """Its content root cannot be read, so nobody can read its growing copies."""
        self.upstream_rate = float("inf")
        """What it gets from the registry at most; 0: nothing, and no error either."""
        self.commit_delay = COMMIT_DELAY
        self.fetches: dict[int, Fetch] = {}
        self.readers: dict[int, dict[str, None]] = {}
        """Who reads a growing copy of which blob here."""
        self.slots = SLOTS
        self.queue: deque[Callable[[], None]] = deque()
        self.tails: dict[int, list[Callable[[], None]]] = {}
        self.finished_at: float | None = None

    @property
    def downloads(self) -> Downloads:
        """What arrives here."""
        return self.swarm.downloads

    @property
    def partial_uploads(self) -> int:
        """How many read growing copies here."""
        return sum(map(len, self.readers.values()))
