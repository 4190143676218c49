"""The state that a blob's ring owner keeps about the nodes that are downloading the blob."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL
from spegel_gossip.routing.swarm.messages import Role

SILENCE_TIMEOUT: Final = 3.0
"""Seconds without a progress report after which a downloading node is assumed to be gone."""

NO_NODE: Final = ""
"""A placeholder for a node name that means "no node"."""


@dataclass(frozen=True, slots=True)
class BlobRecord:
    """A blob's entry in the cluster's content directory: its size and the nodes that have it."""

    holders: tuple[str, ...] = ()
    """The live members that have the whole blob, except the node that is asking where to download it."""
    size: int = 0
    is_young: bool = False
    """Whether `holders` may be incomplete, because some nodes may not have announced their copies yet."""
    is_first: bool = True
    """Whether this node is the blob's primary owner: the first live node for its key on the hash ring."""
    is_former: bool = False
    """Whether this node was the blob's primary owner on the hash ring until a recent membership change."""


@dataclass(slots=True)
class ReceivingNode:
    """The state of one node in a blob's distribution tree, as tracked by the node that coordinates the tree.

    The tracked node is either downloading the blob or waiting to be told where to download it from.
    """

    name: str
    stamp: int
    """A sequence number that the node gets each time it is assigned a peer to download from.

    If two nodes have equal progress, only the one with the lower number may serve the other. This prevents
    cycles.
    """
    rank: int
    """A tie-breaker for choosing among equally good nodes to download from. It differs from blob to blob."""
    reported_at: float
    requested_at: float = -math.inf
    offset: int = 0
    total: int = 0
    grew_at: float = -math.inf
    can_serve_partial: bool = True
    is_slow: bool = False
    is_untested: bool = False
    role: Role = Role.ANY
    is_done: bool = False
    token: int = 0
    """The id of the node's lease (permission to fetch the blob from upstream); 0 if it has none."""
    leased_at: float = 0.0
    leased_with: int = 0
    """The number of bytes that the node already had when it was told to fetch the blob from upstream."""
    has_released_lease: bool = False
    """Whether the node reported that its download from the registry has stalled.

    Such a node is not offered to peers as a source, even if it still receives a trickle of data.
    """
    parent: str | None = None
    depth: int = 1
    """The number of hops to this node from the upstream registry or from a peer with the whole blob."""
    failed: dict[str, None] = field(default_factory=dict)
    """The names of the peers that failed to send the blob to this node. They are not assigned again."""
    stalled: Collection[str] = ()
    """The peers that stalled before this node's latest request."""
    slow: frozenset[str] = frozenset()
    """Peers that are known to be slow. This node is told to download from them only as a last resort."""
    slower_than_registry: frozenset[str] = frozenset()
    pending_id: int | None = None
    """The ID of the node's pending request for a peer to download from, or None if it is not waiting."""


@dataclass(slots=True)
class Rollout:
    """The distribution tree of one blob: which nodes are downloading it, and from which sources."""

    key: PackedKey
    receivers: dict[str, ReceivingNode] = field(default_factory=dict)
    served: Counter[str] = field(default_factory=Counter)
    """For each source node, how many times a peer has been told to download the blob from it."""
    missing_bytes: int = 0
    """The size in bytes of the largest image pull that includes this blob.

    A pull's size counts only the content that the pulling node did not already have.
    """
    last_stamp: int = 0
    bypasser: str = NO_NODE
    """The latest node that was allowed to download the blob from the registry instead of slow peers."""
    first_tester: str = NO_NODE
    """The name of the first node that was asked to run a network speed test for this blob.

    The test keeps a slow node from downloading the blob from the registry on behalf of the whole cluster.
    """
    others_test_at: float = 0.0
    others_fail_at: float = math.inf
    """The deadline for nodes other than `first_tester` to pass a network speed test.

    The test selects a fast node to download the blob from the registry. If no node passes in time, all are
    assumed to be slow, and `first_tester` (the first node tested) downloads the blob anyway.
    """
    failures: int = 0
    """How many registry fetches in a row failed without receiving a byte."""
    paused_until: float = 0.0
    turn_at: float = math.inf
    """The time of the next attempt to tell the waiting nodes where to download this blob from."""
    next_turn_at: float = 0.0
    """The earliest time at which waiting nodes may be matched with peers again. This limits CPU use."""

    @property
    def waiting(self) -> list[ReceivingNode]:
        """The nodes that are waiting to be told where to download the blob from, in order of arrival."""
        return [node for node in self.receivers.values() if node.pending_id is not None]

    def connected(self, holders: Collection[str], now: float, *, without: Collection[str] = ()) -> set[str]:
        """Return the nodes that get the blob, directly or via peers, from the registry or a complete copy.

        `holders` are the nodes with a complete copy. Paths through the nodes in `without` do not count.

        The result omits any node that has stopped receiving data and needs a new peer, and all nodes
        downstream of it. Downloading from one of those could create a cycle.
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
        connected: set[str] = set()
        while frontier:
            name = frontier.pop()
            if name not in connected and name not in without:
                connected.add(name)
                frontier += readers.get(name, ())
        return connected

    def has_untracked_source(self, node: ReceivingNode, now: float) -> bool:
        """Return whether `node` is downloading from a peer that has not reported its progress recently."""
        parent = self.receivers.get(node.parent or NO_NODE)
        is_unheard = parent is None or parent.reported_at + 2 * REPORT_INTERVAL < now
        return bool(node.parent) and is_unheard and node.grew_at + SILENCE_TIMEOUT > now
