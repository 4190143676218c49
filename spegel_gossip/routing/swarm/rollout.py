"""The state that a blob's ring owner keeps about the nodes that are downloading the blob."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.routing.directory.keys import PackedKey
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL
from spegel_gossip.routing.swarm.messages import Role

SILENCE_TIMEOUT: Final = 3.0
"""Seconds without a progress report (six intervals) after which a node and its lease are forgotten."""

NOBODY: Final = ""
"""A placeholder for no node, used for example as the parent of a node whose source is gone."""


@dataclass(frozen=True, slots=True)
class BlobRecord:
    """What the directory knows about a blob."""

    holders: tuple[str, ...] = ()
    """Live members with a complete copy, excluding the requester."""
    size: int = 0
    is_young: bool = False
    """Whether some holders may not have advertised to this owner yet."""
    is_first: bool = True
    """Whether this node is the blob's first live owner."""
    is_former: bool = False
    """Whether this node was the blob's first owner before a recent ring change."""


@dataclass(slots=True)
class ReceivingNode:
    """A node that downloads the blob or waits for a source."""

    name: str
    stamp: int
    """A sequence number. Of two nodes with the same offset, the one with the lower number is ahead."""
    rank: int
    """A tie-breaker that differs from blob to blob."""
    heard_at: float
    asked_at: float = -math.inf
    offset: int = 0
    total: int = 0
    grew_at: float = -math.inf
    can_serve_partial: bool = True
    is_slow: bool = False
    is_untested: bool = False
    role: Role = Role.ANY
    is_done: bool = False
    token: int = 0
    """The lease token; 0 for none."""
    leased_at: float = 0.0
    leased_with: int = 0
    """The offset when the lease was granted."""
    has_released_lease: bool = False
    """Whether the node released its lease. If so, bytes that still arrive do not make it a source."""
    parent: str | None = None
    depth: int = 1
    """Hops from the registry or a complete copy."""
    failed: dict[str, None] = field(default_factory=dict)
    """Sources that are never assigned to this node again."""
    slow: frozenset[str] = frozenset()
    """Sources that are assigned to this node only as a last resort."""
    slower_than_registry: frozenset[str] = frozenset()
    pending_id: int | None = None
    """The id of the node's request that is waiting for a decision, if any."""


@dataclass(slots=True)
class Rollout:
    """The distribution tree of one blob."""

    key: PackedKey
    receivers: dict[str, ReceivingNode] = field(default_factory=dict)
    served: Counter[str] = field(default_factory=Counter)
    """How many readers were assigned to each source so far."""
    missing_bytes: int = 0
    """The largest number of bytes of the image that any requester was missing."""
    last_stamp: int = 0
    bypasser: str = NOBODY
    """The one node that got a lease because its sources were slow."""
    first_tester: str = NOBODY
    """The first node that was told to run a speed test."""
    others_test_at: float = 0.0
    failures: int = 0
    """How many registry fetches in a row failed without receiving a byte."""
    paused_until: float = 0.0
    turn_at: float = math.inf
    """When pending requests are next reconsidered."""
    next_turn_at: float = 0.0
    """The earliest time at which the rate limit allows pending requests to be reconsidered."""

    @property
    def waiting(self) -> list[ReceivingNode]:
        """The nodes with a pending request, in order of arrival."""
        return [node for node in self.receivers.values() if node.pending_id is not None]

    def fed(self, holders: Collection[str], now: float, *, without: Collection[str] = ()) -> set[str]:
        """Return the nodes whose chain of sources leads to the registry or a complete copy.

        Chains through the nodes in `without` do not count. A node that is requesting a source has no parent,
        so its descendants are not returned. This prevents cycles.
        """
        readers: dict[str, list[str]] = {}
        frontier = list(holders)
        for node in self.receivers.values():
            is_growing = (
                node.parent is None and not node.has_released_lease and node.grew_at + SILENCE_TIMEOUT > now
            )
            if node.is_done or node.token or (is_growing and not (without and node.pending_id)):
                frontier.append(node.name)
            elif node.parent:
                readers.setdefault(node.parent, []).append(node.name)
        fed: set[str] = set()
        while frontier:
            name = frontier.pop()
            if name not in fed and name not in without:
                fed.add(name)
                frontier += readers.get(name, ())
        return fed

    def is_fed_unheard(self, node: ReceivingNode, now: float) -> bool:
        """Return whether a node receives bytes from a parent that does not report to this owner."""
        parent = self.receivers.get(node.parent or NOBODY)
        is_unheard = parent is None or parent.heard_at + 2 * REPORT_INTERVAL < now
        return bool(node.parent) and is_unheard and node.grew_at + SILENCE_TIMEOUT > now
