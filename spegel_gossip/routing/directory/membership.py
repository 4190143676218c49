"""What the directory takes from membership: who lives, the ring made of them, and the rings before it.

Which keys change hands between two rings costs some 4 microseconds a key, and a node
has thousands that it holds or owns: all at once they would keep the event loop from
its pings for tens of milliseconds. A ring never changes once it is made, so the driver
has the keys looked through in slices, and the change itself acts on those that were found.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from spegel_gossip.ring.handover import Handover, handovers
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.keys import PackedKey, token_of
from spegel_gossip.swim.names import name_hash

RING_CHANGE_INTERVAL: Final = 1.0
"""Shortest time between two changes of the ring; what happens in between is applied together."""

LOOK_BURST: Final = 256
"""Keys looked at before the other tasks get a turn: a millisecond."""

REMEMBERED_INTERVAL: Final = 60.0
"""Seconds for which a ring that was replaced is remembered.

The ring of so long ago says who decides about a key while its new owners are young.
"""

SETTLED_INTERVAL: Final = 5.0
"""Seconds that a ring must last until all members count as having known it."""

MAX_REMEMBERED_RINGS: Final = 10
"""Rings remembered; at 1,000 members each takes 1.3 MB."""


class Roster:
    """The live members of one node's view, itself among them."""

    def __init__(self, name: str, boot: int, zone: str) -> None:
        self.name = name
        self._zones: dict[str, str] = {name: zone}
        self._boots: dict[str, int] = {name: boot}
        self._names: dict[int, str] = {name_hash(name): name}
        self._renewed: dict[str, None] = {}

    @property
    def zones(self) -> Mapping[str, str]:
        """The live members, name to zone; a live view."""
        return self._zones

    @property
    def own_boot(self) -> int:
        """The boot of this node."""
        return self._boots[self.name]

    def boot_of(self, name: str) -> int | None:
        """Return the boot of a live member."""
        return self._boots.get(name)

    def name_of(self, hashed: int) -> str | None:
        """Return the live member whose name has this hash."""
        return self._names.get(hashed)

    def raise_boot(self, boot: int) -> None:
        """Live on under a higher boot."""
        self._boots[self.name] = boot

    def put(self, name: str, boot: int, zone: str) -> tuple[bool, bool]:
        """Add a live member; return whether this boot of it is new, and whether the ring must change."""
        is_new_life = self._boots.get(name) != boot
        if is_new_life:
            self._renewed[name] = None
        changes_ring = is_new_life or self._zones[name] != zone
        self._zones[name], self._boots[name] = zone, boot
        self._names[name_hash(name)] = name
        return is_new_life, changes_ring

    def remove(self, name: str) -> bool:
        """Remove a member; return whether it was known."""
        if name == self.name or name not in self._zones:
            return False
        del self._zones[name], self._boots[name]
        self._names.pop(name_hash(name), None)
        return True

    def take_renewed(self) -> dict[str, None]:
        """Drain the members whose present life began since the last call: they know nothing yet."""
        renewed, self._renewed = self._renewed, {}
        return renewed


class RingChange:
    """The keys that change hands between two rings; those not looked at beforehand are when asked for."""

    def __init__(self, before: Ring, after: Ring, keys: Iterable[PackedKey] = ()) -> None:
        """Begin.

        Args:
            before: the ring until now
            after: the ring from then on
            keys: what is to be looked at beforehand
        """
        self.before = before
        self.after = after
        self._found: dict[PackedKey, Handover] = {}
        self._seen: dict[PackedKey, None] = {}
        self._waiting = list(dict.fromkeys(keys))

    def look_at_some(self) -> bool:
        """Look at a few of the keys; return whether there are more."""
        burst = self._waiting[-LOOK_BURST:]
        del self._waiting[-LOOK_BURST:]
        self._look_at(burst)
        return bool(self._waiting)

    def among(self, keys: Collection[PackedKey]) -> Iterator[tuple[PackedKey, Handover]]:
        """Yield the keys that change hands."""
        self._look_at([key for key in keys if key not in self._seen])
        for key in list(keys):
            handover = self._found.get(key)
            if handover is not None:
                yield key, handover

    def _look_at(self, keys: Iterable[PackedKey]) -> None:
        by_token: dict[int, list[PackedKey]] = {}
        for key in keys:
            self._seen[key] = None
            by_token.setdefault(token_of(key), []).append(key)
        for handover in handovers(self.before, self.after, by_token):
            for key in by_token[handover.token]:
                self._found[key] = handover


@dataclass(frozen=True, slots=True)
class _PastRing:
    ring: Ring
    since: float
    until: float

    @property
    def has_settled(self) -> bool:
        return self.until - self.since >= SETTLED_INTERVAL


class RingHistory:
    """The rings that one member worked by until a moment ago."""

    def __init__(self) -> None:
        """Know of none."""
        self._rings: deque[_PastRing] = deque()
        self._since = 0.0

    def replaced(self, ring: Ring, now: float) -> None:
        """Remember a ring that is not worked by any more, unless it was empty.

        Of too many the oldest that never settled goes, else the second oldest: the
        settled one of a minute ago and the latest are those that are asked for.
        """
        self._drop_old(now)
        if len(self._rings) == MAX_REMEMBERED_RINGS:
            del self._rings[next((at for at, one in enumerate(self._rings) if not one.has_settled), 1)]
        if ring.zones:
            self._rings.append(_PastRing(ring, self._since, now))
        self._since = now

    def has_gained(self, name: str, token: int, since: float) -> bool:
        """Return whether a member did not own a token by some ring that was worked by after `since`."""
        return any(name not in one.ring.preference_list(token) for one in self._rings if one.until > since)

    def owners_a_minute_ago(self, key: PackedKey, now: float) -> tuple[str, ...]:
        """Return the preference list of a key by the ring of a minute ago.

        It is empty on a member that began less than a minute ago: by its own first ring,
        when it knew nobody, it would decide about every key.
        """
        self._drop_old(now)
        oldest = next((one for one in self._rings if one.has_settled), None)
        if oldest is None or oldest.since > now - REMEMBERED_INTERVAL:
            return ()
        return oldest.ring.preference_list(token_of(key))

    def _drop_old(self, now: float) -> None:
        while self._rings and self._rings[0].until <= now - REMEMBERED_INTERVAL:
            self._rings.popleft()
