"""A ring owner's part: it grants a blob's lease, and deals each reader its sources.

All of its state comes from the nodes' periodic reports and expires without them, so any owner can take over.
An *entry point* is a node through which a blob enters a zone: a holder, a lease holder, or the one reader
that reads from another zone.

A *site* is a group of nodes whose distances from the owner agree within `SITE_RADIUS`, such as a data centre.
A reader gets its sources from the nearest site that has the blob. If those sources fail or are too slow, the
reader gets sources from farther sites.

The reader that reads from another zone is its zone's *gateway*. A site with three zone labels has three
gateways, so it reads a blob from another site three times. One gateway for the whole site would save that
traffic, but a slow gateway would delay all three zones.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from spegel_gossip.interfaces.keys import PackedKey, token_of
from spegel_gossip.interfaces.routing import SITE_RADIUS
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import MAX_DOWNLOADS_LISTED, DownloadProgress, SwarmState
from spegel_gossip.swarm.mesh import SOURCES, Mesh
from spegel_gossip.swarm.messages import SILENCE_TIMEOUT, Deal, FollowerReport, NodeRole, Report, Verdict
from spegel_gossip.swarm.pacing import Pacer
from spegel_gossip.swarm.pieces import WINDOW, piece_size
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.bounded import BoundedTable

MAX_ROLLOUTS: Final = 4_096
"""Blobs whose downloads one owner coordinates. At the limit, the least recently used is forgotten."""

MAX_DEALT_HOLDERS: Final = 32
"""Maximum number of earlier holders per zone that are dealt as sources. It bounds the cost of a lone pull."""

MAX_STREAM_CHOICES: Final = 8
"""Maximum number of holders among which a reader's stream is chosen. It bounds the cost of a report."""

FARTHER_SOURCES: Final = 2
"""How many holders at other sites a reader gets once the nearest sources have been too slow."""

LEASE_TIMEOUT: Final = 10.0

REPEAT_INTERVAL: Final = 1.0
"""The most seconds for which an owner ignores a repeated report. Older readers give up after twice that."""

_ASKING: Final = (NodeRole.READING, NodeRole.WAITING)


class Zone(NamedTuple):
    """Nodes that share a zone label and a site. The owner tells sites apart by their distance from itself."""

    label: str
    distance: float

    def rank(self, other: Zone) -> tuple[float, bool]:
        """Return a sort key, nearest first. The difference is a lower bound on the sites' distance."""
        return abs(other.distance - self.distance), other.label != self.label


@dataclass(slots=True)
class Participant:
    """A node that holds or downloads a blob, as the owner knows it."""

    name: str
    zone: Zone
    report: Report
    reported_at: float
    role: NodeRole
    """The reported role, or FETCHING from the moment at which a lease is granted."""

    leased_at: float = 0.0
    paused_until: float = -math.inf
    """Until when the node was told not to report."""

    is_gateway: bool = False
    """Whether the node reads from another zone on behalf of its own zone."""

    sources: tuple[int, ...] = ()
    earlier: tuple[int, float] = (0, math.inf)
    """The offset in the node's previous report, and the time of that report."""

    @property
    def is_entry_point(self) -> bool:
        return self.is_gateway or self.role not in _ASKING

    @property
    def is_follower(self) -> bool:
        return isinstance(self.report, FollowerReport)

    @property
    def can_serve(self) -> bool:
        return self.role is NodeRole.HOLDING or self.report.can_serve

    def has_expired(self, now: float, multiplier: float) -> bool:
        """Return whether the node has been silent for so long that the owner forgets it.

        A lease holder that has confirmed its lease and can serve bytes has a longer timeout, because its
        readers decide how long they can wait.
        """
        has_readers = self.report.role is NodeRole.FETCHING and self.can_serve
        timeout = LEASE_TIMEOUT if has_readers else SILENCE_TIMEOUT
        return now >= max(self.reported_at, self.paused_until) + timeout * multiplier

    def is_repeated_by(self, report: Report, now: float) -> bool:
        """Return whether a report was sent again while its deal, which has a pause, was under way."""
        return now < min(self.paused_until, self.reported_at + REPEAT_INTERVAL) and report == self.report

    def can_reach(self, zone: Zone) -> bool:
        """Return whether a zone is near enough for this reader to prefer its nodes to the registry.

        Distances are round-trip times from the owner. A zone at the reader's own distance always counts.
        """
        reach = (self.report.reach_ms or math.inf) / 1000
        return zone.distance <= reach or zone.distance == self.zone.distance

    def is_behind(self, reader: Participant) -> bool:
        """Return whether this node is too far behind to have a piece that `reader` lacks.

        Reports have different ages, so only an older offset of the reader is evidence.
        """
        offset, at = reader.earlier
        return (
            at <= self.reported_at
            and self.role in {NodeRole.READING, NodeRole.FETCHING}
            and offset - self.report.offset > WINDOW * piece_size(reader.report.size)
        )


@dataclass(slots=True)
class Rollout:
    """The nodes that hold or download one blob."""

    key: PackedKey
    nodes: dict[str, Participant] = field(default_factory=dict)
    entry_points: defaultdict[Zone, dict[str, Participant]] = field(default_factory=lambda: defaultdict(dict))
    """The entry points by zone."""

    meshes: dict[Zone, Mesh] = field(default_factory=dict)
    unserved: dict[str, Participant] = field(default_factory=dict)
    """The readers that were dealt no source. They get a new deal as soon as an entry point appears."""

    readers: defaultdict[Zone, dict[str, Participant]] = field(default_factory=lambda: defaultdict(dict))
    """The nodes that are asking for sources for a pull, by zone."""

    holders: defaultdict[Zone, dict[int, Participant]] = field(default_factory=lambda: defaultdict(dict))
    """The holders by zone and hashed name. Those that were last dealt for a stream come last."""

    streams: dict[int, str] = field(default_factory=dict)
    """For a holder's hashed name, the last reader that was dealt no other source."""

    sites: list[float] = field(default_factory=lambda: [0.0])
    """The distance of each site."""

    def zone_at(self, label: str, distance: float) -> Zone:
        site = next((site for site in self.sites if abs(site - distance) <= SITE_RADIUS), None)
        if site is None:
            self.sites.append(site := distance)
        return Zone(label, site)

    def put(self, node: Participant) -> None:
        known = self.nodes.get(node.name)
        if known is not None and (known.can_serve, known.zone) != (node.can_serve, node.zone):
            self.remove(node.name)
        if node.can_serve and node.name not in self.nodes:
            self.mesh(node.zone).add(node.name)
        self.nodes[node.name] = node
        self._unlist(node)
        if node.role is NodeRole.HOLDING:
            self.holders[node.zone][name_hash(node.name)] = node
        if node.role is NodeRole.READING and not node.is_follower:
            self.readers[node.zone][node.name] = node
        if node.is_entry_point:
            self.entry_points[node.zone][node.name] = node

    def remove(self, name: str) -> None:
        if (node := self.nodes.pop(name, None)) is not None:
            self._unlist(node)
            self.streams.pop(name_hash(name), None)
            if node.can_serve:
                self.meshes[node.zone].remove(name)

    def _unlist(self, node: Participant) -> None:
        self.unserved.pop(node.name, None)
        self.entry_points[node.zone].pop(node.name, None)
        self.readers[node.zone].pop(node.name, None)
        self.holders[node.zone].pop(name_hash(node.name), None)

    def dealt(self, reader: Participant, sources: tuple[int, ...], zone: Zone) -> None:
        """Record a reader's sources, which are in `zone`."""
        reader.sources = sources
        if not sources:
            self.unserved[reader.name] = reader
        elif len(sources) == 1 and not reader.is_follower:
            self.streams[sources[0]] = reader.name
            if (holder := self.holders[zone].pop(sources[0], None)) is not None:
                self.holders[zone][sources[0]] = holder

    def is_streaming(self, holder: int) -> bool:
        """Return whether the holder with this hashed name is some reader's only source."""
        reader = self.nodes.get(self.streams.get(holder, ""))
        return reader is not None and reader.role is NodeRole.READING and reader.sources == (holder,)

    def mesh(self, zone: Zone) -> Mesh:
        if zone not in self.meshes:
            self.meshes[zone] = Mesh(token_of(self.key))
        return self.meshes[zone]

    def downloading(self) -> list[Participant]:
        return [node for node in self.nodes.values() if node.role is not NodeRole.HOLDING]


class Owner:
    """Coordinates the downloads of the blobs that this node owns on the ring."""

    def __init__(self, directory: Directory, pacer: Pacer, distance: Callable[[str], float]) -> None:
        self._directory, self._pacer, self._distance = directory, pacer, distance
        self._follower_pacer = Pacer()
        self.rollouts: BoundedTable[PackedKey, Rollout] = BoundedTable(MAX_ROLLOUTS)
        self.counts: Counter[str] = Counter()
        """Events by name. `stood_in` counts the leases granted in place of the blob's first owner."""

        self.outbox: list[tuple[str, Deal]] = []
        """The deals to send to readers without their asking."""

    def receive(self, sender: str, report: Report, now: float) -> Deal | None:
        """Record a node's report. If the node is a reader, return its deal."""
        rollout = self._rollout(report.key, now)
        known = rollout.nodes.get(sender)
        if known is not None and known.is_repeated_by(report, now):
            return None
        if report.role is NodeRole.GONE:
            self._forget(rollout, sender, "ended")
            if known is not None and known.is_entry_point:
                self._serve_unserved(rollout, now)
            return None
        for name in filter(None, map(self._directory.name_of, report.holders)):
            if name not in rollout.nodes:
                rollout.put(self._holder(rollout, name, now))
        node = Participant(sender, self._zone_of(rollout, sender), report, now, report.role, leased_at=now)
        if known is not None:
            node.earlier, node.sources = (known.report.offset, known.reported_at), known.sources
        had_lease = known is not None and known.role is NodeRole.FETCHING
        if known is not None and had_lease:
            node.leased_at = known.leased_at
        deal = None
        if report.role in _ASKING:
            deal = self._paced(self._deal(rollout, node, now, had_lease=had_lease), node, now)
        else:
            rollout.put(node)
        is_new = known is None or (known.role, known.report.is_queued) != (node.role, report.is_queued)
        if node.is_entry_point and is_new:
            self._serve_unserved(rollout, now)
        return deal

    def holder_added(self, key: PackedKey, name: str, now: float) -> None:
        """Record that a member has advertised a complete copy."""
        if (rollout := self.rollouts.get(key)) is not None and name in self._directory.members:
            rollout.put(self._holder(rollout, name, now))
            self._serve_unserved(rollout, now)

    def expire(self, now: float, multiplier: float) -> None:
        """Forget the downloads that are no longer reported, and the blobs that have none.

        `multiplier` stretches the timeouts on a busy node. See `contention`.
        """
        for rollout in list(self.rollouts.values()):
            for node in list(rollout.nodes.values()):
                if node.role is not NodeRole.HOLDING and node.has_expired(now, multiplier):
                    self._forget(rollout, node.name, "silent")
                elif node.role is NodeRole.HOLDING and node.name not in self._directory.members:
                    rollout.remove(node.name)
            if all(node.has_expired(now, multiplier) for node in rollout.nodes.values()):
                del self.rollouts[rollout.key]

    # Decisions.

    def _deal(self, rollout: Rollout, reader: Participant, now: float, *, had_lease: bool = False) -> Deal:
        """Deal the reader its sources, or grant it the lease if no usable node has more of the blob."""
        report = reader.report
        entry_point = self._entry_point_for(rollout, reader)
        if entry_point is None:
            # Holders may have been left out, or may have been unknown while this owner was new.
            self._add_holders(rollout, now, without=reader)
            entry_point = self._entry_point_for(rollout, reader)
        may_grant = report.must_decide or self._is_in_charge(rollout.key, now)
        if not (may_grant or (entry_point is not None and _any_owner_may_deal(entry_point, reader))):
            rollout.remove(reader.name)
            return Deal(report.id, Verdict.DECLINED)
        # Without an entry point, the reader that is furthest ahead resumes from the registry.
        upstream = entry_point or next(self._ahead_of(rollout, reader), None)
        is_gateway = entry_point is not None and entry_point.zone != reader.zone and report.can_serve
        refuses_lease = reader.is_follower or report.gives_way
        if (upstream is None and refuses_lease) or (is_gateway and report.gives_way):
            rollout.put(reader)
            rollout.dealt(reader, (), reader.zone)
            return Deal(report.id, Verdict.READ)
        if upstream is None:
            return self._grant_lease(rollout, reader, now, had_lease=had_lease)
        reader.is_gateway = is_gateway
        rollout.put(reader)
        deal = self._read_from(rollout, reader, upstream)
        self.counts["attached"] += len(set(deal.sources) - set(reader.sources))
        rollout.dealt(reader, deal.sources, upstream.zone)
        return deal

    def _paced(self, deal: Deal, reader: Participant, now: float) -> Deal:
        """Add the reader's pause to a deal. An entry point never pauses, because other nodes depend on it."""
        if deal.verdict is not Verdict.READ or reader.is_entry_point:
            reader.paused_until = -math.inf
            return deal
        pause_ms = (self._follower_pacer if reader.is_follower else self._pacer).book(now)
        reader.paused_until = now + pause_ms / 1000
        return replace(deal, pause_ms=pause_ms)

    def _grant_lease(self, rollout: Rollout, reader: Participant, now: float, *, had_lease: bool) -> Deal:
        if not had_lease:
            self.counts["granted"] += 1
            if self._directory.name != self._first_owner(rollout.key, now):
                self.counts["stood_in"] += 1
        reader.role, reader.is_gateway, reader.sources = NodeRole.FETCHING, False, ()
        rollout.put(reader)
        return Deal(reader.report.id, Verdict.LEASE)

    def _entry_point_for(self, rollout: Rollout, reader: Participant) -> Participant | None:
        """Return an entry point that the reader can use, in the nearest zone that has one.

        A reader that cannot share a partial copy waits for any entry point, because its own lease would
        help no other node.
        """
        for zone in sorted(filter(reader.can_reach, rollout.entry_points), key=reader.zone.rank):
            usable = (
                node
                for node in rollout.entry_points[zone].values()
                if self._is_usable(node, reader)
                and (node.can_serve or not reader.can_serve)
                and (not node.is_gateway or (zone == reader.zone and reader.role is NodeRole.READING))
            )
            # A queued lease is returned only if the zone has no other entry point.
            first = next(usable, None)
            if first is not None and first.report.is_queued:
                return next((node for node in usable if not node.report.is_queued), first)
            if first is not None:
                return first
        return None

    def _ahead_of(self, rollout: Rollout, reader: Participant) -> Iterator[Participant]:
        if reader.role is not NodeRole.READING:
            return
        for node in rollout.nodes.values():
            is_ahead = node.report.offset > reader.report.offset and node.can_serve
            if is_ahead and reader.can_reach(node.zone) and self._is_usable(node, reader):
                yield node

    def _read_from(self, rollout: Rollout, reader: Participant, upstream: Participant) -> Deal:
        """Deal the reader sources in the zone of `upstream`."""

        def is_source(name: str) -> bool:
            node = rollout.nodes[name]
            return (reader.role is NodeRole.READING or node.role is NodeRole.HOLDING) and self._is_usable(
                node, reader
            )

        deal = Deal(
            reader.report.id,
            Verdict.READ,
            origins=self._origins(rollout, reader, upstream.zone),
            multiplier_percent=upstream.report.multiplier_percent,
        )
        if upstream.report.is_queued:
            return replace(deal, is_queued=True)  # links would carry nothing yet
        names = self._own_copy(rollout, reader, upstream.zone)
        names = names or rollout.mesh(upstream.zone).sources_for(reader.name, is_source)
        if reader.report.is_impatient and not upstream.is_gateway:
            names += islice(self._holders_elsewhere(rollout, reader, upstream), FARTHER_SOURCES)
        holders = tuple(name_hash(name) for name in names if rollout.nodes[name].role is NodeRole.HOLDING)
        return replace(deal, sources=tuple(map(name_hash, names)), holders=holders)

    def _holders_elsewhere(self, rollout: Rollout, reader: Participant, slow: Participant) -> Iterator[str]:
        """Yield the holders at other sites that have the same zone label, the nearest first.

        If the reader waits for a lease holder that has no byte yet, a holder in any zone will do. The
        reader's only other way out is the registry.
        """
        has_nothing = slow.role is NodeRole.FETCHING and not slow.report.offset
        for zone in sorted(filter(reader.can_reach, rollout.entry_points), key=reader.zone.rank):
            if zone != slow.zone and (has_nothing or zone.label == slow.zone.label):
                yield from (
                    one.name for one in rollout.holders[zone].values() if self._is_usable(one, reader)
                )

    def _origins(self, rollout: Rollout, reader: Participant, zone: Zone) -> tuple[int, ...]:
        usable = (node for node in rollout.entry_points[zone].values() if self._is_usable(node, reader))
        origins = tuple(name_hash(node.name) for node in islice(usable, SOURCES + 1))
        return origins if len(origins) <= SOURCES else ()

    def _own_copy(self, rollout: Rollout, reader: Participant, zone: Zone) -> list[str]:
        """Return a holder that serves this blob to no other reader, if there is one for every reader."""
        holders, report = rollout.holders[zone], reader.report
        if report.wants_pieces or reader.role is not NodeRole.READING:
            return []
        if len(rollout.readers[reader.zone]) > len(holders) - len(holders.keys() & report.failed):
            return []
        current = holders.get(reader.sources[0]) if len(reader.sources) == 1 else None
        if current is not None and self._is_usable(current, reader):
            return [current.name]
        free = [
            hashed
            for hashed, holder in islice(holders.items(), MAX_STREAM_CHOICES)
            if not rollout.is_streaming(hashed) and self._is_usable(holder, reader)
        ]
        # Each blob's owner ranks the holders alike, so a reader's concurrent requests get different ones.
        free.sort(key=name_hash(reader.name).__xor__)
        return [holders[free[report.slot % len(free)]].name] if free else []

    def _is_usable(self, node: Participant, reader: Participant) -> bool:
        return (
            node.name != reader.name
            and node.name in self._directory.members
            and (reader.is_follower or not node.is_follower)
            and name_hash(node.name) not in reader.report.failed
            and not node.is_behind(reader)
        )

    def _is_in_charge(self, key: PackedKey, now: float) -> bool:
        """Return whether this node grants the blob's leases.

        While the ring changes, the nodes disagree on the first owner, but agree on the former owner.
        """
        directory = self._directory
        is_first = directory.live_owners(key)[:1] == (directory.name,)
        return directory.former_owner(key, now) == directory.name or (
            is_first and not directory.is_young(key, now)
        )

    def _first_owner(self, key: PackedKey, now: float) -> str | None:
        if self._is_in_charge(key, now):
            return self._directory.name
        return next(iter(self._directory.live_owners(key)), None)

    def _serve_unserved(self, rollout: Rollout, now: float) -> None:
        for reader in list(rollout.unserved.values()):
            deal = self._deal(rollout, reader, now)
            if reader.name not in rollout.unserved:
                self.outbox.append((reader.name, self._paced(deal, reader, now)))

    # Records.

    def _rollout(self, key: PackedKey, now: float) -> Rollout:
        rollout = self.rollouts.get(key)
        if rollout is None:
            rollout = Rollout(key)
            self._add_holders(rollout, now)
        self.rollouts[key] = rollout
        return rollout

    def _add_holders(self, rollout: Rollout, now: float, *, without: Participant | None = None) -> None:
        failed = () if without is None else without.report.failed
        added: Counter[Zone] = Counter()
        for name in self._directory.holders_of(rollout.key):
            zone = self._zone_of(rollout, name)
            if (
                name not in rollout.nodes
                and name_hash(name) not in failed
                and added[zone] < MAX_DEALT_HOLDERS
            ):
                added[zone] += 1
                rollout.put(self._holder(rollout, name, now))

    def _holder(self, rollout: Rollout, name: str, now: float) -> Participant:
        report = Report(0, rollout.key, NodeRole.HOLDING)
        return Participant(name, self._zone_of(rollout, name), report, now, NodeRole.HOLDING)

    def _zone_of(self, rollout: Rollout, name: str) -> Zone:
        return rollout.zone_at(self._directory.members.get(name, ""), self._distance(name))

    def _forget(self, rollout: Rollout, name: str, why: str) -> None:
        node = rollout.nodes.get(name)
        if node is not None and node.role is NodeRole.FETCHING:
            self.counts[f"lost_{why}"] += 1
        rollout.remove(name)

    # Inspection.

    def leases(self) -> list[tuple[Rollout, Participant]]:
        return [
            (rollout, node)
            for rollout in self.rollouts.values()
            for node in rollout.nodes.values()
            if node.role is NodeRole.FETCHING
        ]

    def waiting(self) -> int:
        """Return the number of pulls' readers that have no source."""
        return sum(
            not one.is_follower for rollout in self.rollouts.values() for one in rollout.unserved.values()
        )

    def describe(self, key: PackedKey, requester: str, now: float) -> SwarmState:
        """Return a blob's downloads, and where `requester` would get the blob."""
        rollout = self.rollouts.get(key)
        if rollout is None:
            rollout = Rollout(key)
            self._add_holders(rollout, now)
        nodes = rollout.downloading()
        nodes.sort(key=lambda node: (node.role is not NodeRole.FETCHING, -node.report.offset, node.name))
        downloads = tuple(
            DownloadProgress(
                name_hash(node.name),
                node.report.offset,
                node.report.size,
                round((now - node.leased_at) * 1000) if node.role is NodeRole.FETCHING else None,
                next(iter(node.sources), 0),
            )
            for node in nodes[:MAX_DOWNLOADS_LISTED]
        )
        zone = self._zone_of(rollout, requester)
        reader = Participant(
            requester, zone, Report(0, key, NodeRole.READING, can_serve=True), now, NodeRole.READING
        )
        entry_point = self._entry_point_for(rollout, reader)
        sources: tuple[int, ...] = ()
        why = "no peer has the blob, so this node fetches it for the cluster"
        if entry_point is not None:
            deal = self._read_from(rollout, reader, entry_point)
            sources, why = deal.sources, "peers are downloading it, and share its pieces"
            if deal.holders == deal.sources:
                why = "a peer has a complete copy"
        return SwarmState(downloads, len(nodes), len(rollout.unserved), sources, why=why)


def _any_owner_may_deal(entry_point: Participant, reader: Participant) -> bool:
    """Return whether an owner that is not in charge of the blob may deal this entry point.

    A complete copy needs no lease, so any owner may deal it. But an owner at the reader's site leaves the
    choice of a gateway to the owner in charge. An owner that has chosen a zone's gateway also deals that
    zone's other readers, because the next owner would choose a second gateway. That still holds while the
    gateway's containerd verifies the blob.
    """
    if entry_point.role is NodeRole.COMMITTING:
        return entry_point.zone == reader.zone
    needs_gateway = reader.zone.distance == 0 < entry_point.zone.distance
    return entry_point.is_gateway or (entry_point.role is NodeRole.HOLDING and not needs_gateway)
