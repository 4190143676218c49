"""Chooses the peer that each node reads a blob from. These choices form the blob's distribution tree."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from spegel_gossip.routing.swarm.messages import Role
from spegel_gossip.routing.swarm.rollout import BlobRecord, ReceivingNode, Rollout

HOP_BYTES: Final = 6_250_000
"""The cost of forwarding a blob through one more node, expressed in bytes.

Each hop adds 0.05 s of delay, in which a 1 Gbit/s link could carry this many bytes. Nodes forward an image
along a chain if the image is larger than the cost of all the chain's hops. For smaller images, a binary tree
is faster.
"""

LEAF_DELAY: Final = 0.1
"""Seconds that a low-priority node waits before it is assigned a peer to download from.

A node has low priority if it will not forward the blob, or must download from another zone. The delay leaves
the places near the root of the distribution tree to the nodes that do forward the blob.
"""


class Offer(NamedTuple):
    """A candidate peer to download a blob from. The fields are sort keys, and the best peer sorts first."""

    rounds: int
    """A penalty that spreads uploads across peers. The peer with the lowest value is chosen.

    - If nodes forward the blob in a chain: the number of nodes that the peer has served.
    - If they forward it in a tree: 1 if the peer is meant to be a leaf, and otherwise 0.
    - If all peers are busy: the peer's number of active uploads.
    """
    depth: int
    served: int
    rank: int
    name: str


class Placement:
    """A snapshot of the available sources of one blob."""

    def __init__(
        self,
        rollout: Rollout,
        record: BlobRecord,
        zones: Mapping[str, str],
        now: float,
        *,
        avoided: Collection[str],
        displaced: Collection[str],
    ) -> None:
        """Collect the nodes that have capacity to serve the blob to another peer.

        Args:
            rollout: the blob's distribution tree, which records who downloads from whom
            record: lists the nodes that have the complete blob
            zones: the zone of each live member
            now: the current time
            avoided: nodes not to download from. Their descendants in the tree are excluded too.
            displaced: slow or failed nodes whose place in the tree may be given to another node
        """
        self._rollout = rollout
        self._zones = zones
        self._now = now
        self._avoided = avoided
        self._holders = {name: None for name in record.holders if name not in avoided}
        self.connected = rollout.connected(record.holders, now, without=avoided)
        receivers = rollout.receivers.values()
        self._parents = {node.parent for node in receivers if node.name not in displaced}
        self._loads = Counter(self._load_key(node) for node in receivers if node.name not in displaced)
        # A displaced reader may keep reading, so at most one per source is left out of the load.
        staying = Counter(self._load_key(node) for node in receivers if node.name in displaced)
        self._loads.update({key: count - 1 for key, count in staying.items()})
        size = max((node.total for node in receivers), default=0) or record.size
        # A chain uses every uplink once. It is fastest while its hops add less delay than the transfer takes.
        self._is_chain = (len(zones) - 1) * HOP_BYTES < max(rollout.missing_bytes, size)
        self._is_striped = not self._is_chain and any(node.role is not Role.ANY for node in receivers)
        self._offers: dict[str, list[Offer]] = {}
        for name in self.connected:
            self._offer(name)

    def best_for(self, reader: ReceivingNode) -> Offer | None:
        """Return the best peer for `reader` to download from, or None if it must wait or there is none."""
        is_early = (
            not reader.offset and len(self._holders) < 2 and self._now < reader.requested_at + LEAF_DELAY
        )
        if is_early and self._is_striped and reader.role is Role.LEAF:
            return None
        if self.has_source_in_zone_of(reader):
            zone = self._zones.get(reader.name, "")
            return self._first_usable(self._offers.get(zone, ()), reader) or self._least_loaded_holder(
                reader, zone
            )
        if is_early and reader.total > HOP_BYTES and len(self._rollout.receivers) > 1:
            return None
        far = (self._first_usable(offers, reader) for offers in self._offers.values())
        return min(filter(None, far), key=self._cost_of_crossing, default=None) or self._least_loaded_holder(
            reader, None
        )

    def has_room_for(self, reader: ReceivingNode) -> bool:
        """Return whether any peer has the capacity to send the blob to `reader`.

        This includes peers that must first download more of the blob themselves.
        """
        zone = self._zones.get(reader.name) if self.has_source_in_zone_of(reader) else None
        names = chain(self._holders, (offer.name for offers in self._offers.values() for offer in offers))
        return any(
            name != reader.name and name not in reader.failed and zone in {None, self._zones.get(name)}
            for name in names
        )

    def has_source_in_zone_of(self, reader: ReceivingNode) -> bool:
        """Return whether `reader` can download the blob from a peer in its own zone, now or later."""
        zone = self._zones.get(reader.name)
        return any(self._zones.get(name) == zone for name in self.usable_by(reader))

    def usable_by(self, reader: ReceivingNode) -> Iterator[str]:
        """Yield the names of the peers that `reader` can download the blob from, now or later."""
        return (name for name in self.connected if name != reader.name and name not in reader.failed)

    def attach(self, reader: ReceivingNode, source: Offer) -> None:
        """Assign `source` to `reader`, and make `reader` available as a source for later nodes."""
        reader.parent, reader.depth = source.name, source.depth + 1
        key = self._load_key(reader)
        self._loads[key] += 1
        self._rollout.served[source.name] += key[1]
        self._parents.add(source.name)
        offers = self._offers.get(self._zones.get(source.name, ""), [])
        index = bisect_left(offers, source)
        if offers[index : index + 1] == [source]:
            del offers[index]
            self._offer(source.name)
        if reader.name not in self._avoided and reader.name not in self.connected:
            self.connected.add(reader.name)
            self._offer(reader.name)

    def _load_key(self, reader: ReceivingNode) -> tuple[str | None, bool]:
        """Return the peer that `reader` downloads from, and whether the two are in the same zone.

        The zone matters because uploads to other zones do not count towards a peer's upload limit. This keeps
        the peer available to the nodes in its own zone.
        """
        return reader.parent, self._zones.get(reader.parent or "") == self._zones.get(reader.name)

    def _cost_of_crossing(self, offer: Offer) -> tuple[int, Offer]:
        return self._loads[offer.name, False], offer

    def _offer(self, name: str) -> None:
        node = self._rollout.receivers.get(name)
        is_holder = name in self._holders
        if not (node is None or node.is_done or node.can_serve_partial):
            return
        share, served = self._reader_limit(node), self._rollout.served[name]
        if self._loads[name, True] < max(share, 1):
            rounds = served // share if self._is_chain else int(not share)
            depth, rank = (0, 0) if node is None else (0 if is_holder else node.depth, node.rank)
            offers = self._offers.setdefault(self._zones.get(name, ""), [])
            insort(offers, Offer(rounds, depth, served, rank, name))

    def _reader_limit(self, node: ReceivingNode | None) -> int:
        """Return how many peers may download the blob from `node` at the same time.

        0 means that `node` is a last resort: it serves one peer, and only if all other nodes are busy.
        """
        if not self._is_striped:
            return 1 if self._is_chain else 2
        if node is None or node.token:
            return 1  # a root feeds both trees
        return 0 if node.role is Role.LEAF else 2

    def _least_loaded_holder(self, reader: ReceivingNode, zone: str | None) -> Offer | None:
        """Return the peer with the fewest uploads among those in `zone` that have the whole blob.

        This is the fallback when every peer is at its upload limit. If `zone` is None, any zone will do.
        """
        near = self._offers.get(self._zones.get(reader.name, ""), ())
        if (
            reader.is_slow
            and reader.offset
            and any(offer.name not in {reader.name, *reader.failed} for offer in near)
        ):
            return None  # wait until the nodes that replaced this slow node have caught up
        usable = (
            Offer(self._loads[name, True] + self._loads[name, False], 0, self._rollout.served[name], 0, name)
            for name in self._holders
            if name != reader.name and name not in reader.failed and zone in {None, self._zones.get(name, "")}
        )
        return min(usable, default=None)

    def _first_usable(self, offers: Iterable[Offer], reader: ReceivingNode) -> Offer | None:
        usable = (
            offer
            for offer in offers
            if offer.name not in reader.failed and self._is_ahead(offer.name, reader)
        )
        return next(usable, None)

    def _is_ahead(self, name: str, reader: ReceivingNode) -> bool:
        node = self._rollout.receivers.get(name)
        if name == reader.name or node is None or node.is_done or name in self._holders:
            return name != reader.name
        if not reader.total or node.offset < reader.offset:
            return False  # reading a partial copy requires its final size
        # A node without bytes and without readers can read from any node without forming a cycle.
        is_fresh = not reader.offset and reader.name not in self._parents
        return node.offset > reader.offset or is_fresh or node.stamp < reader.stamp


class Placements:
    """Finds the peers that each waiting node can download a blob from.

    Each result is a `Placement`. It is cached, and reused for nodes that exclude the same slow or failed
    peers. An instance lasts for one batch of assignments.
    """

    def __init__(self, rollout: Rollout, record: BlobRecord, zones: Mapping[str, str], now: float) -> None:
        self.rollout = rollout
        self.record = record
        self.now = now
        self._zones = zones
        slow = frozenset(node.name for node in rollout.receivers.values() if node.is_slow)
        self._slow = slow if 2 * len(slow) <= len(rollout.receivers) + 1 else frozenset()
        """The slow nodes to avoid as sources. Empty if most nodes are slow, as too few would remain."""
        self._cache: dict[tuple[frozenset[str], frozenset[str]], Placement] = {}

    def fast(self, reader: ReceivingNode) -> Placement | None:
        """Return the peers that `reader` can download from, leaving out slow peers where possible.

        Return None if all usable peers are slower than the upstream registry.
        """
        useful = partial(self._without, reader.slower_than_registry, reader)
        if reader.slower_than_registry and not any(useful().usable_by(reader)):
            return None
        for avoided in filter(None, (self._slow | reader.slow, reader.slow, reader.slower_than_registry)):
            placement = self._without(avoided, reader)
            # A slow node gains nothing from a faster source in another zone.
            crosses = (
                reader.is_slow
                and useful().has_source_in_zone_of(reader)
                and not placement.has_source_in_zone_of(reader)
            )
            if placement.has_room_for(reader) and not crosses:
                return placement
        return self.all(reader)

    def all(self, reader: ReceivingNode) -> Placement:
        """Return all peers that `reader` can download from, including the slow ones."""
        return self._without(frozenset(), reader)

    def changed(self, *, by: Placement | None = None) -> None:
        """Invalidate the cached `Placement` objects after the blob's distribution tree has changed.

        `by` is the `Placement` that made the change. It is up to date, so it stays cached.
        """
        self._cache = {key: placement for key, placement in self._cache.items() if placement is by}

    def _without(self, avoided: frozenset[str], reader: ReceivingNode) -> Placement:
        # A node may replace a source that failed it in the tree, and a fast node may replace a slow node.
        displaced = frozenset(reader.failed).union(() if reader.is_slow else avoided)
        if (avoided, displaced) not in self._cache:
            self._cache[avoided, displaced] = Placement(
                self.rollout, self.record, self._zones, self.now, avoided=avoided, displaced=displaced
            )
        return self._cache[avoided, displaced]
