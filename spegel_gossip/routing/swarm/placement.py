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
"""The latency of one hop between nodes (0.05 s), converted to bytes at 1 Gbit/s.

Comparing it with an image's size shows whether a chain or a binary tree distributes the image faster.
"""

LEAF_DELAY: Final = 0.1
"""Seconds to delay assigning a source to a node that will not forward the blob, or is in another zone.

The delay lets the nodes that forward the blob attach near the root of the distribution tree.
"""


class Offer(NamedTuple):
    """A candidate peer to download a blob from. The fields are sort keys, and the best peer sorts first."""

    rounds: int
    """A measure of how heavily the peer has been used as a source. Lower values are preferred."""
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
            rollout: the blob's distribution tree
            record: the blob's directory record, which lists its holders
            zones: the zone of each live member
            now: the current time
            avoided: nodes that must not be used as sources, together with their descendants
            displaced: readers that do not count towards their source's limit of readers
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
        """Return the best source for a node, or None if the node has to wait or there is no source."""
        is_early = not reader.offset and len(self._holders) < 2 and self._now < reader.asked_at + LEAF_DELAY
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
        """Return whether some source can serve a node, now or once that source has enough bytes."""
        zone = self._zones.get(reader.name) if self.has_source_in_zone_of(reader) else None
        names = chain(self._holders, (offer.name for offers in self._offers.values() for offer in offers))
        return any(
            name != reader.name and name not in reader.failed and zone in {None, self._zones.get(name)}
            for name in names
        )

    def has_source_in_zone_of(self, reader: ReceivingNode) -> bool:
        """Return whether a usable source in a node's own zone has the blob or is receiving it."""
        zone = self._zones.get(reader.name)
        return any(self._zones.get(name) == zone for name in self.usable_by(reader))

    def usable_by(self, reader: ReceivingNode) -> Iterator[str]:
        """Yield the nodes that are, or will become, possible sources for a node."""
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
        """Return the key under which a download counts as load: (source name, whether in the same zone).

        Only readers in the same zone count towards a source's limit of readers. Otherwise a remote reader
        could fill a zone's last source, and the next node of that zone would have to read from another zone.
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

        A node whose limit is 0 still serves one peer if all other sources are busy.
        """
        if not self._is_striped:
            return 1 if self._is_chain else 2
        if node is None or node.token:
            return 1  # a root feeds both trees
        return 0 if node.role is Role.LEAF else 2

    def _least_loaded_holder(self, reader: ReceivingNode, zone: str | None) -> Offer | None:
        """Return the least loaded node with a complete copy, for use when every source is at its limit."""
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
    """Caches `Placement` snapshots for one round of source assignments.

    Consecutive requesters that avoid the same nodes share a snapshot.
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
        """Return the sources for a node, leaving out slow sources where possible.

        Returns None if the only usable sources are slower than the registry.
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
        """Return all sources for a node, including the slow ones."""
        return self._without(frozenset(), reader)

    def changed(self, *, by: Placement | None = None) -> None:
        """Drop the cached snapshots after an assignment, except `by`, which already includes it."""
        self._cache = {key: placement for key, placement in self._cache.items() if placement is by}

    def _without(self, avoided: frozenset[str], reader: ReceivingNode) -> Placement:
        # A node may replace a source that failed it in the tree, and a fast node may replace a slow node.
        displaced = frozenset(reader.failed).union(() if reader.is_slow else avoided)
        if (avoided, displaced) not in self._cache:
            self._cache[avoided, displaced] = Placement(
                self.rollout, self.record, self._zones, self.now, avoided=avoided, displaced=displaced
            )
        return self._cache[avoided, displaced]
