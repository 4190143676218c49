"""Tracks the live members and the recent hash rings, and finds the keys that a ring change moves.

Checking one key takes about 4 microseconds, so checking thousands at once would block the event loop for tens
of milliseconds. `RingChange` therefore works in batches, which is safe because rings are never modified.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey, token_of
from spegel_gossip.ring.handover import Handover, handovers
from spegel_gossip.ring.ring import Ring
from spegel_gossip.swim.names import name_hash

RING_CHANGE_INTERVAL: Final = 1.0
"""Minimum seconds between ring changes. Membership changes in between are batched."""

COMPARE_BATCH: Final = 256
"""Number of keys to check for a change of owner before yielding to the event loop (about 1 ms)."""

REMEMBERED_INTERVAL: Final = 60.0
"""Seconds for which an old hash ring is kept after a membership change, to find a key's former owners."""

SETTLED_INTERVAL: Final = 5.0
"""Seconds for which a hash ring must stay unchanged before all members are assumed to be using it."""

MAX_REMEMBERED_RINGS: Final = 10
"""Maximum number of past rings kept. With 1,000 members each takes 1.3 MB."""


class Roster:
    """The live members known to this node, including itself."""

    def __init__(self, name: str, boot: int, zone: str) -> None:
        self.name = name
        self._zones: dict[str, str] = {name: zone}
        self._boots: dict[str, int] = {name: boot}
        self._names: dict[int, str] = {name_hash(name): name}
        self._restarted: dict[str, None] = {}

    @property
    def zones(self) -> Mapping[str, str]:
        """Maps the name of each live member to its zone. The mapping changes as members join and leave."""
        return self._zones

    @property
    def own_boot(self) -> int:
        return self._boots[self.name]

    def boot_of(self, name: str) -> int | None:
        """Return a member's boot ID, which changes on every restart, or None if the member is not alive."""
        return self._boots.get(name)

    def name_of(self, hashed: int) -> str | None:
        """Return the name of the live member whose `name_hash` is `hashed`, or None if there is none."""
        return self._names.get(hashed)

    def raise_boot(self, boot: int) -> None:
        self._boots[self.name] = boot

    def put(self, name: str, boot: int, zone: str) -> tuple[bool, bool]:
        """Add or update a live member.

        Return (whether it is new or restarted, whether the ring must change).
        """
        is_new_boot = self._boots.get(name) != boot
        if is_new_boot:
            self._restarted[name] = None
        changes_ring = is_new_boot or self._zones[name] != zone
        self._zones[name], self._boots[name] = zone, boot
        self._names[name_hash(name)] = name
        return is_new_boot, changes_ring

    def remove(self, name: str) -> bool:
        """Remove a member; return whether it was known."""
        if name == self.name or name not in self._zones:
            return False
        del self._zones[name], self._boots[name]
        self._names.pop(name_hash(name), None)
        return True

    def take_restarted(self) -> dict[str, None]:
        """Return the names of the members that joined or restarted since the previous call.

        These members start with no records, so this node must advertise its content to them.
        """
        restarted, self._restarted = self._restarted, {}
        return restarted


class RingChange:
    """Finds the keys whose owners differ between two rings."""

    def __init__(self, before: Ring, after: Ring, keys: Iterable[PackedKey] = ()) -> None:
        """Prepare to compare the owners of keys on the hash rings `before` and `after`.

        Pass `keys` to compare them ahead of time, in small batches, by calling `compare_batch`. Other keys
        are compared on demand.
        """
        self.before = before
        self.after = after
        self._found: dict[PackedKey, Handover] = {}
        self._seen: dict[PackedKey, None] = {}
        self._waiting = list(dict.fromkeys(keys))

    def compare_batch(self) -> bool:
        """Compare the old and new ring owners of the next batch of keys. Return whether more keys remain."""
        batch = self._waiting[-COMPARE_BATCH:]
        del self._waiting[-COMPARE_BATCH:]
        self._compare(batch)
        return bool(self._waiting)

    def handovers_for(self, keys: Collection[PackedKey]) -> Iterator[tuple[PackedKey, Handover]]:
        """Yield each key in `keys` whose ring owners change, with the owners added and removed."""
        self._compare([key for key in keys if key not in self._seen])
        for key in list(keys):
            handover = self._found.get(key)
            if handover is not None:
                yield key, handover

    def _compare(self, keys: Iterable[PackedKey]) -> None:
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
    """The hash rings that this node used in the last minute, for finding a key's previous owners."""

    def __init__(self) -> None:
        self._rings: deque[_PastRing] = deque()
        self._since = 0.0

    def replaced(self, ring: Ring, now: float) -> None:
        """Add `ring` to the history, because a newer ring has just replaced it. Empty rings are skipped.

        If the history is full, the oldest short-lived ring is dropped. If no ring was short-lived, the second
        oldest is dropped, because lookups need both the oldest ring and the newest ones.
        """
        self._drop_old(now)
        if len(self._rings) == MAX_REMEMBERED_RINGS:
            del self._rings[next((at for at, past in enumerate(self._rings) if not past.has_settled), 1)]
        if ring.zones:
            self._rings.append(_PastRing(ring, self._since, now))
        self._since = now

    def has_gained(self, name: str, token: int, since: float) -> bool:
        """Return whether the member `name` became an owner of ring position `token` after the time `since`.

        The member is assumed to own the position now, so only earlier rings are checked.
        """
        return any(name not in past.ring.preference_list(token) for past in self._rings if past.until > since)

    def owners_a_minute_ago(self, key: PackedKey, now: float) -> tuple[str, ...]:
        """Return a key's owners on the hash ring that was in use a minute ago.

        The result is empty during the first minute after startup, when no meaningful earlier ring exists.
        """
        self._drop_old(now)
        oldest = next((past for past in self._rings if past.has_settled), None)
        if oldest is None or oldest.since > now - REMEMBERED_INTERVAL:
            return ()
        return oldest.ring.preference_list(token_of(key))

    def _drop_old(self, now: float) -> None:
        while self._rings and self._rings[0].until <= now - REMEMBERED_INTERVAL:
            self._rings.popleft()
