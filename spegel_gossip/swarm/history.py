"""Measures registries, and remembers the best download rates of this node and of other nodes.

The best rate counts, as in BBR, because a measurement is a lower bound: a slow node, a queue or a slow spell
all lower it. For the same reason, the shortest latency counts. Nodes merge their tables whenever they
exchange a pull's report. Messages carry ages instead of times, because the nodes' clocks may differ.

A small cluster may pull once a week. So until this node or two others have measured a registry lately, older
measurements stand in. They give a pull a deadline, but the registry still counts as unmeasured, because it
may have become faster.

A longer latency may include authentication or TCP's slow start. The node saves its table in `rates.json`.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import lru_cache, reduce
from typing import Final, NamedTuple

from msgspec.structs import replace

from spegel_gossip.swarm.messages import MAX_MEASUREMENTS, TICK_INTERVAL, Measurement
from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.schedule import Rates
from spegel_gossip.util.bounded import BoundedTable

HISTORY_TTL: Final = 86_400.0
"""Seconds for which a measurement is recent. After half that time, its node may record a lower rate."""

COMPARISON_TTL: Final = 30 * 86_400.0
"""Seconds for which a rate can still stand in for recent ones, or show that this node is slow."""

SLOW_SHARE: Final = 0.5
"""A node is slow if its best rate is under this share of another member's rate from the registry."""

CAP_TTL: Final = 3_600.0
"""Seconds for which a node assumes that its own link or disk is the limit."""

LAP_SECONDS: Final = 1.0
LAP_BYTES: Final = 2 * STEP_BYTES
"""A download is timed in laps of at least this size and `LAP_SECONDS`."""

MAX_RECOVERY: Final = 4.0
"""How many times faster than its best measurement a registry is assumed to be at most.

Without a limit, a pull would leave peers that are far faster than a registry behind a slow link.
"""

TELLING_SHARE: Final = 0.5
"""The share of the best rate that concurrent downloads must reach to reveal the registry's total limit.

Slower downloads were held back by something else.
"""

MAX_REGISTRIES: Final = 256
"""At the limit, the least recent registry is measured again."""


class Stopwatch:
    """Times a lease from containerd's first write, so that a late start does not lower the rate."""

    def __init__(self, now: float, *, waited: float, offset: int, total: int) -> None:
        """`total` counts the bytes that all of this node's leases have written."""
        self._waited, self._lap_began = waited, (now, offset, total)
        self.rates: Rates | None = None
        """The result of the latest lap. Its latency includes slow start, so `Pulls.ingested` caps it."""

    def lap(self, now: float, *, offset: int, total: int, is_done: bool) -> Rates | None:
        """Return the rates of the lap that this write ends, if any. A short download is one lap."""
        began_at, began_offset, began_total = self._lap_began
        # The store's events can arrive in a burst, so shorter times mean nothing.
        seconds, count = max(now - began_at, TICK_INTERVAL), offset - began_offset
        is_only_lap = is_done and self.rates is None and count >= STEP_BYTES
        if not (is_only_lap or (seconds >= LAP_SECONDS and count >= LAP_BYTES)):
            return None
        latency = self.rates.latency if self.rates else max(0.0, self._waited - seconds * STEP_BYTES / count)
        self.rates = Rates((total - began_total) / seconds, count / seconds, latency)
        self._lap_began = now, offset, total
        return self.rates


class Intake(NamedTuple):
    """The best rate that this node's `IntakeMeter` has shown."""

    rate: float
    measured_at: float


class Slowness(NamedTuple):
    """The evidence that this node is slow. Rates are bytes per second."""

    own_rate: float
    other_rate: float
    has_tried_registry: bool
    """Whether this node has timed a registry. If not, slow peers may be the cause of a low `own_rate`."""

    def delay_for(self, size: int) -> float:
        """Return how much longer this node takes for `size` bytes than the faster node."""
        return size / self.own_rate - size / self.other_rate

    def __str__(self) -> str:
        return (
            f"its best rate is {self.own_rate / 1e6:.1f} MB/s, "
            f"and another node has had {self.other_rate / 1e6:.1f} MB/s from a registry"
        )


class _Entry(NamedTuple):
    measurement: Measurement
    measured_at: float
    is_latest: bool = True
    """False if the same node has measured again. That may have been over one slow connection."""


class History:
    def __init__(
        self,
        own: int,
        on_changed: Callable[[], None] = lambda: None,
        is_member: Callable[[int], bool] = lambda _node: True,
    ) -> None:
        """`own` is the hash of this node's name, and `is_member` takes the hash of another name."""
        self._is_member = is_member
        self._own, self._on_changed = own, on_changed
        self._tables: BoundedTable[str, list[_Entry]] = BoundedTable(MAX_REGISTRIES)
        self._capped_until = -math.inf
        self.intake: Intake | None = None
        self.capacity = 0.0
        """The best rate at which this node has received a pull, from anywhere."""

    def received(self, rate: float) -> None:
        self.capacity = max(self.capacity, rate)

    def took_in(self, rate: float, now: float) -> None:
        """Record a rate of the `IntakeMeter`. A lower rate replaces the best rate only once that is old."""
        best = self.intake
        if best is None or rate > best.rate or now > best.measured_at + HISTORY_TTL / 2:
            self.intake = Intake(rate, now)
            self._on_changed()

    def cap(self, now: float) -> None:
        """Record that the registry was no faster than peers, so this node's own link or disk is the limit.

        For the next `CAP_TTL` seconds, no registry is expected to exceed this node's `capacity`.
        """
        self._capped_until = now + CAP_TTL

    def measured(self, registry: str, rates: Rates, now: float) -> None:
        self.received(rates.total)
        total, per_blob, latency_ms = map(math.ceil, (rates.total, rates.per_blob, rates.latency * 1000))
        is_solo = round(total / per_blob) == 1
        solo, shared = (per_blob, 0) if is_solo else (0, total)
        self.merge(
            registry, [Measurement(self._own, 0, total, per_blob, latency_ms, total, solo, shared)], now
        )

    def responded(self, registry: str, seconds: float, now: float) -> None:
        """Cap the latency in each of a registry's measurements, because a blob has arrived this quickly.

        That also corrects the measurements of releases up to 0.13.0, which include TCP's slow start.
        """
        latency_ms = math.ceil(seconds * 1000)
        self.merge(registry, [replace(one, latency_ms=latency_ms) for one in self.of(registry, now)], now)

    def merge(self, registry: str, measurements: Iterable[Measurement], now: float) -> None:
        before = self._tables.get(registry, [])
        by_node: defaultdict[int, list[_Entry]] = defaultdict(list)
        for entry in before:
            by_node[entry.measurement.node].append(entry)
        for one in measurements:
            _add(by_node[one.node], one, now - one.age_ms / 1000)

        def rank(entry: _Entry) -> tuple[bool, bool, bool, int]:
            one, at, is_latest = entry
            return not is_latest, one.node != self._own, now >= at + HISTORY_TTL, -one.rate

        valid = (one for own in by_node.values() for one in own if now < one.measured_at + COMPARISON_TTL)
        if (table := sorted(valid, key=rank)[:MAX_MEASUREMENTS]) != before:
            self._tables[registry] = table
            self._on_changed()

    def of(self, registry: str, now: float) -> tuple[Measurement, ...]:
        """Return the measurements to pass on or to save. A new node needs the old ones too."""
        return tuple(
            replace(one, age_ms=round((now - at) * 1000))
            for one, at, _ in self._tables.get(registry, ())
            if now < at + COMPARISON_TTL
        )

    def latest(self, registry: str, now: float, *, ttl: float = HISTORY_TTL) -> tuple[Measurement, ...]:
        """Return each node's latest measurement, if that is younger than `ttl`."""
        table = self._tables.get(registry, ())
        return tuple(one for one, at, is_latest in table if is_latest and now < at + ttl)

    def registries(self) -> list[str]:
        return list(self._tables)

    def is_measured(self, registry: str, now: float) -> bool:
        """Return whether this node, or at least two others, have measured a registry lately.

        A single other node is not enough, because its route to the registry may be slow.
        """
        recent = self.latest(registry, now)
        return len(recent) > 1 or any(one.node == self._own for one in recent)

    def is_total_known(self, registry: str, now: float) -> bool:
        """Return whether a registry's total rate is known, from concurrent downloads.

        A single download may have reached only the registry's limit per connection.
        """
        known = self._known(registry, now)
        return bool(known) and (best := _best_of_all(known)).shared_rate >= TELLING_SHARE * best.rate

    def expected(self, registry: str, now: float) -> Rates:
        """Return what this node can expect of a registry. Unknown rates are infinite.

        If only concurrent downloads were timed, a single download is assumed to reach their total rate.
        """
        if not (known := self._known(registry, now)):
            return Rates()
        best = _best_of_all(known)
        total = min(best.rate, max(1.0, self.capacity)) if now < self._capped_until else best.rate
        per_blob = best.blob_rate if _shows_connection_limit(best) else total
        return Rates(total, per_blob, best.latency_ms / 1000)

    def possible(self, registry: str, now: float) -> Rates:
        """Return optimistic rates for a registry, which may be unmeasured or have been slow when measured.

        The registry is assumed to reach this node's `capacity`, up to `MAX_RECOVERY` times its measured rate.
        """
        rates = self.expected(registry, now)
        if not self.capacity or now < self._capped_until:
            return rates
        if rates.total == math.inf:
            return Rates(self.capacity, self.capacity)
        gain = min(MAX_RECOVERY, max(1.0, self.capacity / rates.total))
        return Rates(gain * rates.total, gain * rates.per_blob, rates.latency)

    def slowness(self, registry: str, now: float) -> Slowness | None:
        """Return the evidence that this node is much slower than another member, if there is any.

        If no node has measured this registry, the rates of the other registries are compared instead.
        """
        if self.intake is None or now >= self.intake.measured_at + COMPARISON_TTL:
            return None
        everywhere = [one for name in self._tables for one in self.latest(name, now, ttl=COMPARISON_TTL)]
        own = [one for one in everywhere if one.node == self._own]
        known = self.latest(registry, now, ttl=COMPARISON_TTL) or everywhere
        others = [one for one in known if one.node != self._own and self._is_member(one.node)]
        if not others:
            return None
        own_rate = max([self.intake.rate, *(one.rate for one in own)])
        # A node is not slow just because it has had fewer connections.
        best = _best_of_all((*own, *others))
        other_rate = best.blob_rate if _shows_connection_limit(best) else best.rate
        if own_rate >= SLOW_SHARE * other_rate:
            return None
        return Slowness(own_rate, other_rate, has_tried_registry=bool(own))

    def _known(self, registry: str, now: float) -> tuple[Measurement, ...]:
        """Return the recent measurements if they suffice, and otherwise the older ones too."""
        if self.is_measured(registry, now):
            return self.latest(registry, now)
        return tuple(one for one, at, _ in self._tables.get(registry, ()) if now < at + COMPARISON_TTL)


def _add(entries: list[_Entry], one: Measurement, at: float) -> None:
    """Add a measurement to the entries of its node. Those within half of `HISTORY_TTL` make one entry."""
    nearest = min(entries, key=lambda entry: abs(entry.measured_at - at), default=None)
    if nearest is not None and abs(nearest.measured_at - at) < HISTORY_TTL / 2:
        entries[entries.index(nearest)] = nearest._replace(measurement=_best_of(nearest.measurement, one))
        return
    entries.append(_Entry(one, at))
    latest_at = max(entry.measured_at for entry in entries)
    entries[:] = [entry._replace(is_latest=entry.measured_at == latest_at) for entry in entries]


def _shows_connection_limit(best: Measurement) -> bool:
    """Downloads that shared a link say nothing about a limit on each connection."""
    return best.solo_rate >= TELLING_SHARE * best.blob_rate


@lru_cache(MAX_REGISTRIES)
def _best_of_all(measurements: tuple[Measurement, ...]) -> Measurement:
    return reduce(_best_of, measurements)


def _best_of(one: Measurement, other: Measurement) -> Measurement:
    return replace(
        one,
        rate=max(one.rate, other.rate),
        blob_rate=max(one.blob_rate, other.blob_rate),
        solo_rate=max(one.solo_rate, other.solo_rate),
        shared_rate=max(one.shared_rate, other.shared_rate),
        latency_ms=min(one.latency_ms, other.latency_ms),
    )
