"""Broadcasts purges. A purge is an operator's command to forget which digests a tag has resolved to.

Every member remembers a purge for a day. During that time, digests resolved before the purge are neither
advertised nor returned for the tag.

The member that starts a purge sends it to all others until each acknowledges it. In case that member dies,
the three members responsible for the tag on the hash ring repeat the broadcast two seconds later. They also
send the purge to members that join. Purges are rare, so this redundancy is cheap.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.routing.directory.messages import Purge, PurgeItem, ReceiptStatus
from spegel_gossip.util.backoff import Timers, backoff

PURGE_INTERVAL: Final = 86_400.0
"""Seconds for which a tag purge stays in effect. A node that is offline for longer misses the purge."""

MAX_PURGES: Final = 4_096
"""Maximum number of tag invalidations (purges) kept. The one closest to expiry is evicted first."""

MAX_CLOCK_LEAD_MS: Final = 300_000
"""Maximum milliseconds by which a purge's timestamp may be in the future.

A purge invalidates what was known about a tag up to its timestamp, so a wrong clock could invalidate future
pulls too. A timestamp beyond this limit is replaced with the current time.
"""

ACK_TIMEOUT: Final = 0.5
MAX_RETRY_INTERVAL: Final = 60.0
STREAM_AFTER_FAILURES: Final = 2
SPREAD_PER_MEMBER: Final = 0.002
"""Multiplied by the number of recipients, this gives the seconds over which a broadcast is spread.

For example, the messages to 1,000 members are sent at random times within 2 s.
"""

OWNER_DELAY: Final = 2.0
"""Seconds before the members responsible for a tag rebroadcast its invalidation (purge).

The rebroadcast is a safeguard in case the original sender dies before it has reached every member.
"""

_ITEM_OVERHEAD: Final = 16
_MESSAGE_OVERHEAD: Final = 32


@dataclass(slots=True)
class _Delivery:
    """The tag invalidations (purges) that one member has not acknowledged."""

    pending: dict[PackedKey, None] = field(default_factory=dict)
    in_flight: tuple[int, tuple[PackedKey, ...]] | None = None
    failures: int = 0
    refused: dict[PackedKey, None] = field(default_factory=dict)
    """Purges that the member rejected. They are not resent."""


@dataclass(frozen=True, slots=True)
class OutgoingPurge:
    """A purge message ready to be sent."""

    to: str
    message: Purge
    by_stream: bool


class Purges:
    """The tag invalidations (purges) in effect, and the state of their delivery to each member."""

    def __init__(self, *, max_datagram: int, rng: random.Random) -> None:
        self._max_bytes = max_datagram - _MESSAGE_OVERHEAD
        self._rng = rng
        # Key to (purge time in ms, monotonic expiry time).
        self._known: dict[PackedKey, tuple[int, float]] = {}
        self._deliveries: dict[str, _Delivery] = {}
        self._timers = Timers()
        self._added: list[PurgeItem] = []
        self.clock_lead_ms = 0
        """Milliseconds by which the local clock is ahead of the cluster's median clock.

        Purges are timestamped with the cluster's clock, whereas local tag records use the local clock.
        """

    def add(self, key: PackedKey, at_ms: int, now: float, unix_ms: int) -> bool:
        """Store a tag purge. Return False if it has expired, or if the same or a later one is stored.

        `at_ms` is the purge time on the cluster's median clock. `unix_ms` is the current local time.
        """
        unix_ms -= self.clock_lead_ms
        if at_ms > unix_ms + MAX_CLOCK_LEAD_MS:
            at_ms = unix_ms
        until = now + PURGE_INTERVAL - (unix_ms - at_ms) / 1000
        if until <= now or at_ms <= self.purged_at_ms(key, now):
            return False
        self._known[key] = (at_ms, until)
        if len(self._known) > MAX_PURGES:
            del self._known[min(self._known, key=lambda tag: self._known[tag][1])]
        self._added.append(PurgeItem(key, at_ms))
        return True

    def take_added(self) -> list[PurgeItem]:
        """Return and clear the newly added purges, including those started on this node."""
        added, self._added = self._added, []
        return added

    def purged_at_ms(self, key: PackedKey, now: float) -> int:
        """Return the Unix time in ms at which a tag was invalidated (purged), or 0 if no purge is active."""
        at_ms, until = self._known.get(key, (0, now))
        return at_ms if until > now else 0

    def to_local_time(self, at_ms: int) -> int:
        """Convert a timestamp from the cluster's clock to this node's clock."""
        return at_ms + self.clock_lead_ms

    def covers(self, key: PackedKey, observed_at_ms: int, now: float) -> bool:
        """Return whether the tag `key` was purged at or after the local Unix time `observed_at_ms`."""
        at_ms = self.purged_at_ms(key, now)
        return at_ms > 0 and observed_at_ms <= self.to_local_time(at_ms)

    def known(self, now: float) -> dict[PackedKey, int]:
        """Return the currently invalidated (purged) tags, mapped to their purge times in Unix ms."""
        for key in [key for key, (_, until) in self._known.items() if until <= now]:
            del self._known[key]
        return {key: at_ms for key, (at_ms, _) in self._known.items()}

    def enqueue(self, members: Iterable[str], keys: Iterable[PackedKey], now: float, *, delay: float) -> None:
        """Queue the purges of the tags `keys` for sending to `members` after `delay` seconds plus jitter."""
        names, queued = list(members), dict.fromkeys(keys)
        for name in names if queued else ():
            delivery = self._deliveries.setdefault(name, _Delivery())
            delivery.pending.update(queued)
            for key in queued:
                delivery.refused.pop(key, None)
            pause = self._rng.uniform(0.0, SPREAD_PER_MEMBER * len(names))
            self._timers.set_earlier(name, now + delay + pause)

    def unacknowledged(self, key: PackedKey) -> int:
        """Return how many members have not yet confirmed that they invalidated the tag `key`."""
        return sum(
            key in delivery.pending
            or key in delivery.refused
            or (delivery.in_flight is not None and key in delivery.in_flight[1])
            for delivery in self._deliveries.values()
        )

    def member_gone(self, name: str) -> None:
        """Stop sending purges to a member that died or left."""
        self._deliveries.pop(name, None)
        self._timers.clear(name)

    def acknowledged(self, name: str, id_: int, status: int, now: float) -> bool:
        """Record the reply of the member `name` to the purge message `id_`.

        `status` says whether the member accepted the message. Return False if no such reply was expected.
        """
        delivery = self._deliveries.get(name)
        if delivery is None or delivery.in_flight is None or delivery.in_flight[0] != id_:
            return False
        if status == ReceiptStatus.REFUSED:
            delivery.refused.update(dict.fromkeys(delivery.in_flight[1]))
        delivery.in_flight, delivery.failures = None, 0
        self._timers.clear(name)
        if delivery.pending:
            self._timers.set(name, now)
        else:
            self._settled(name, delivery, now)
        return True

    def failed(self, name: str, id_: int, now: float) -> bool:
        """Schedule a retry after message `id_` failed to reach the member `name`.

        Return False if no purge message with that id is awaiting the member's acknowledgement.
        """
        delivery = self._deliveries.get(name)
        if delivery is None or delivery.in_flight is None or delivery.in_flight[0] != id_:
            return False
        delivery.pending.update(dict.fromkeys(delivery.in_flight[1]))
        delivery.in_flight = None
        delivery.failures += 1
        pause = backoff(delivery.failures, first=ACK_TIMEOUT, longest=MAX_RETRY_INTERVAL)
        self._timers.set(name, now + pause * self._rng.uniform(0.8, 1.2))
        return True

    def next_timer_at(self) -> float | None:
        """Return the next time at which a purge message is due to be sent or times out."""
        return self._timers.next_at()

    def handle_timer(self, now: float, next_id: int) -> list[OutgoingPurge]:
        """Return the purge messages to send now, numbered consecutively from `next_id`."""
        outgoing: list[OutgoingPurge] = []
        for name in self._timers.due(now):
            delivery = self._deliveries[name]
            if delivery.in_flight is not None:
                self.failed(name, delivery.in_flight[0], now)
                continue
            items = self._next_batch(delivery, now)
            if not items:
                self._settled(name, delivery, now)
                continue
            id_ = next_id + len(outgoing)
            delivery.in_flight = (id_, tuple(item.key for item in items))
            by_stream = delivery.failures >= STREAM_AFTER_FAILURES
            self._timers.set(name, now + (ACK_TIMEOUT * 40 if by_stream else ACK_TIMEOUT))
            outgoing.append(OutgoingPurge(name, Purge(id_, items), by_stream))
        return outgoing

    def _settled(self, name: str, delivery: _Delivery, now: float) -> None:
        """Stop tracking a member once all tag invalidations (purges) have been sent to it.

        A member that rejected an unexpired purge stays tracked, so that `unacknowledged` still counts it.
        """
        delivery.refused = {key: None for key in delivery.refused if self.purged_at_ms(key, now)}
        if not delivery.refused:
            del self._deliveries[name]

    def _next_batch(self, delivery: _Delivery, now: float) -> tuple[PurgeItem, ...]:
        items: list[PurgeItem] = []
        size = 0
        for key in list(delivery.pending):
            at_ms = self.purged_at_ms(key, now)
            size += len(key) + _ITEM_OVERHEAD
            if at_ms and items and size > self._max_bytes:
                break
            del delivery.pending[key]
            if at_ms:
                items.append(PurgeItem(key, at_ms))
        return tuple(items)
