"""The consistent-hash ring, stored as the sorted positions (tokens) of all virtual nodes.

Two flat arrays hold the token and the member of each virtual node, in 10 bytes. With 1,000 members, adding or
removing a member in place takes 2 ms, compared with 300 ms for a rebuild. Equal tokens are ordered by member
name, so the ring depends only on the set of members and not on the order of changes.
"""

from array import array
from bisect import bisect_left
from collections.abc import Mapping
from typing import Self

from spegel_gossip.ring.points import TOKEN_SPACE, epoch_of, points_of, virtual_nodes

OWNERS = 3
"""Number of members that are responsible for each key. Lookups still work if two of them fail at once."""

ZONE_WALK = 16
"""Maximum number of members to examine along the ring when choosing a key's three owners.

Owners are taken from different zones where possible. In a three-zone cluster, a node that is alone in its
zone would therefore own every key. The limit caps that node's load at about five times the average (16 / 3).
"""

MAX_MEMBERS = 0xFFFF
"""Maximum number of members on a ring, because members are indexed by 16-bit numbers."""

REBUILD_CHANGES = 32
"""Number of changed members above which rebuilding the ring is faster than updating it in place."""


class Ring:
    """A mutable consistent-hash ring. Use `copy` to share a snapshot."""

    def __init__(self) -> None:
        self._tokens = array("Q")
        self._slots = array("H")
        self._names: list[str] = []
        self._zones: dict[str, str] = {}
        self._slot_of: dict[str, int] = {}
        self._free: list[int] = []
        self._epoch: int | None = None
        self._distinct_zones: int | None = None
        self._slot_zones: list[str] | None = None

    @classmethod
    def of(cls, zones: Mapping[str, str]) -> Self:
        """Build a ring from a mapping of member names to zones.

        This takes 0.3 s for 1,000 members, so call it from a worker thread.

        Raises:
            ValueError: there are more than MAX_MEMBERS members.
        """
        if len(zones) > MAX_MEMBERS:
            raise ValueError(f"a hash ring can hold at most {MAX_MEMBERS} members, got {len(zones)}")
        ring = cls()
        ring._zones = dict(zones)
        ring._names = sorted(zones)
        ring._slot_of = {name: slot for slot, name in enumerate(ring._names)}
        count = virtual_nodes(len(zones))
        tokens: list[int] = []
        for name in ring._names:
            tokens.extend(points_of(name, count))
        # The sort is stable and the slots are in name order, so equal tokens are ordered by member name.
        order = sorted(range(len(tokens)), key=tokens.__getitem__)
        ring._tokens = array("Q", (tokens[at] for at in order))
        ring._slots = array("H", (at // count for at in order))
        return ring

    def copy(self) -> Self:
        """Return an independent copy of the ring."""
        ring = type(self)()
        ring._tokens = self._tokens[:]
        ring._slots = self._slots[:]
        ring._names = list(self._names)
        ring._zones = dict(self._zones)
        ring._slot_of = dict(self._slot_of)
        ring._free = list(self._free)
        ring._epoch = self._epoch
        return ring

    def changes_to(self, zones: Mapping[str, str]) -> int:
        """Return how many members must be added, removed or moved to another zone to match `zones`."""
        removed = sum(name not in zones for name in self._zones)
        return removed + sum(self._zones.get(name) != zone for name, zone in zones.items())

    def needs_rebuild(self, zones: Mapping[str, str]) -> bool:
        """Return whether `changed_to` builds its ring from scratch, which needs a worker thread."""
        sizes = len(self._zones), len(self._zones.keys() & zones.keys()), len(zones)
        return self.changes_to(zones) > REBUILD_CHANGES or len(set(map(virtual_nodes, sizes))) > 1

    def changed_to(self, zones: Mapping[str, str]) -> Self:
        """Return a new ring for `zones`, which maps member names to zones.

        If few members changed, a copy of this ring is updated. Otherwise the ring is built from scratch.
        """
        if self.needs_rebuild(zones):
            return self.of(zones)
        ring = self.copy()
        for name in [name for name in self._zones if name not in zones]:
            ring.remove(name)
        for name, zone in zones.items():
            ring.add(name, zone)
        return ring

    def add(self, name: str, zone: str) -> None:
        """Add a member, or move it to another zone.

        Raises:
            ValueError: if the ring is full.
        """
        if name in self._zones:
            self._zones[name] = zone
            self._invalidate_caches()
            return
        if len(self._zones) >= MAX_MEMBERS:
            raise ValueError(f"cannot add {name!r}: a hash ring can hold at most {MAX_MEMBERS} members")
        count = virtual_nodes(len(self._zones) + 1)
        if count != virtual_nodes(len(self._zones)):
            self._replace_with(self.of({**self._zones, name: zone}))
            return
        slot = self._free.pop() if self._free else len(self._names)
        self._names[slot : slot + 1] = [name]
        self._slot_of[name] = slot
        self._zones[name] = zone
        for point in points_of(name, count):
            at = bisect_left(self._tokens, point)
            while at < len(self._tokens) and self._tokens[at] == point and self._name_at(at) < name:
                at += 1
            self._tokens.insert(at, point)
            self._slots.insert(at, slot)
        self._invalidate_caches()

    def remove(self, name: str) -> None:
        """Remove a member if it is on the ring."""
        if name not in self._zones:
            return
        count = virtual_nodes(len(self._zones))
        if count != virtual_nodes(len(self._zones) - 1):
            self._replace_with(self.of({other: zone for other, zone in self._zones.items() if other != name}))
            return
        slot = self._slot_of.pop(name)
        del self._zones[name]
        for point in points_of(name, count):
            at = bisect_left(self._tokens, point)
            while self._slots[at] != slot:
                at += 1
            del self._tokens[at], self._slots[at]
        self._free.append(slot)
        self._invalidate_caches()

    @property
    def zones(self) -> Mapping[str, str]:
        """The zone of each member, by name. The mapping is not a copy, so it changes with the ring."""
        return self._zones

    @property
    def epoch(self) -> int:
        """A 64-bit hash of the members and their zones. Rings with the same epoch are identical."""
        if self._epoch is None:
            self._epoch = epoch_of(self._zones)
        return self._epoch

    def preference_list(self, token: int) -> tuple[str, ...]:
        """Return the three members that own a ring position, in order of preference.

        The owners are the first distinct members clockwise from `token`. Among the first ZONE_WALK members,
        those from a zone that is not yet in the list come first, so that an owner survives the loss of a
        zone. A ring with fewer than three members returns all of them.
        """
        wanted = min(OWNERS, len(self._zones))
        distinct = min(wanted, self._zone_count())
        if distinct <= 1:
            return self._first_members(token, wanted)
        return self._members_across_zones(token, wanted, distinct)

    def shares(self) -> dict[str, float]:
        """Return the fraction of the ring for which each member is the primary owner."""
        lengths = dict.fromkeys(self._zones, 0)
        before = self._tokens[-1] if self._tokens else 0
        for token, slot in zip(self._tokens, self._slots, strict=True):
            lengths[self._names[slot]] += (token - before) % TOKEN_SPACE
            before = token
        return {name: length / TOKEN_SPACE for name, length in lengths.items()}

    def _first_members(self, token: int, wanted: int) -> tuple[str, ...]:
        """Return the first `wanted` distinct members clockwise from position `token`, ignoring zones.

        This runs for every key on each ring change. A plain loop is three times faster than a generator.
        """
        slots, size = self._slots, len(self._slots)
        at = bisect_left(self._tokens, token)
        found: list[int] = []
        while len(found) < wanted:
            slot = slots[at if at < size else at - size]
            if slot not in found:
                found.append(slot)
            at += 1
        return tuple([self._names[slot] for slot in found])

    def _members_across_zones(self, token: int, wanted: int, distinct: int) -> tuple[str, ...]:
        slots, size, zone_of = self._slots, len(self._slots), self._zones_by_slot()
        walk = min(ZONE_WALK, len(self._zones))
        at = bisect_left(self._tokens, token)
        owners: list[int] = []
        skipped: list[int] = []
        seen_zones: list[str] = []
        while len(owners) + len(skipped) < walk:
            slot = slots[at if at < size else at - size]
            at += 1
            if slot in owners or slot in skipped:
                continue
            zone = zone_of[slot]
            if zone in seen_zones:
                skipped.append(slot)
            else:
                seen_zones.append(zone)
                owners.append(slot)
            if len(owners) == distinct and len(owners) + len(skipped) >= wanted:
                break
        return tuple([self._names[slot] for slot in (owners + skipped)[:wanted]])

    def _zones_by_slot(self) -> list[str]:
        if self._slot_zones is None:
            self._slot_zones = [self._zones.get(name, "") for name in self._names]
        return self._slot_zones

    def _zone_count(self) -> int:
        if self._distinct_zones is None:
            self._distinct_zones = len(dict.fromkeys(self._zones.values()))
        return self._distinct_zones

    def _invalidate_caches(self) -> None:
        self._epoch = None
        self._distinct_zones = None
        self._slot_zones = None

    def _name_at(self, at: int) -> str:
        return self._names[self._slots[at]]

    def _replace_with(self, other: Self) -> None:
        self._tokens, self._slots = other._tokens, other._slots
        self._names, self._zones, self._slot_of = other._names, other._zones, other._slot_of
        self._free = other._free
        self._invalidate_caches()
