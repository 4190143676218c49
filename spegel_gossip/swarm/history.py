"""Remembers the rates that registries have given this node and others.

The best recent rate counts, as in BBR, because most errors make a measurement too low: a slow node, a queue,
or other downloads. Nodes merge their tables whenever they talk about a pull. Ages travel instead of times.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from spegel_gossip.swarm.messages import MAX_MEASUREMENTS, REPORT_INTERVAL, TICK_INTERVAL, Measurement
from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.schedule import FACTOR
from spegel_gossip.util.bounded import BoundedTable

HISTORY_TTL: Final = 86_400.0
"""Seconds for which a measurement counts."""

MAX_REGISTRIES: Final = 256


class Rates(NamedTuple):
    """What a registry gives one node."""

    total: float
    per_blob: float
    """Less than `total` if the registry limits each connection."""

    latency: float

    @classmethod
    def best_of(cls, many: Collection[Rates]) -> Rates:
        totals, per_blob, latencies = zip(*many, strict=True)
        return cls(max(totals), max(per_blob), min(latencies))


@dataclass(frozen=True, slots=True)
class Stopwatch:
    """Times a lease from containerd's first write, so that a late start does not lower the rate."""

    started_at: float
    waited: float
    offset: int
    total: int
    """The bytes that all of this node's leases had written by then."""

    def rates(self, now: float, *, offset: int, total: int) -> Rates | None:
        if offset - self.offset < STEP_BYTES:
            return None
        # The store's events can arrive in a burst, so shorter times mean nothing.
        seconds = max(now - self.started_at, TICK_INTERVAL)
        per_blob = (offset - self.offset) / seconds
        return Rates((total - self.total) / seconds, per_blob, max(0.0, self.waited - STEP_BYTES / per_blob))


class History:
    def __init__(self, own: int) -> None:
        """`own` is the hash of this node's name."""
        self._own = own
        self._tables: BoundedTable[str, dict[int, tuple[float, Measurement]]] = BoundedTable(MAX_REGISTRIES)
        self._capacity = 0.0, 0.0
        """The best rate at which this node has received a pull, from anywhere, and when that expires."""

        self._capped_until = 0.0
        self.on_changed: Callable[[], None] = lambda: None

    def received(self, rate: float, now: float) -> None:
        if rate >= self._capacity_at(now):
            self._capacity = rate, now + HISTORY_TTL

    def measured(self, registry: str, rates: Rates, now: float) -> None:
        self.received(rates.total, now)
        total, per_blob, capacity = (max(1, round(rate)) for rate in (*rates[:2], self._capacity_at(now)))
        own = Measurement(self._own, 0, total, per_blob, round(rates.latency * 1000), capacity)
        self._put(registry, own, now)

    def trial_lost(self, now: float) -> None:
        """Record that the registry was no faster than the peers, so this node's own link may be the limit."""
        self._capped_until = now + HISTORY_TTL

    def merge(self, registry: str, measurements: Iterable[Measurement], now: float) -> None:
        for one in measurements:
            at, known = now - one.age_ms / 1000, self._tables.get(registry, {}).get(one.node)
            # An echo of a known measurement looks younger by its time in transit.
            if known is None or (at > known[0] and one.node != self._own and not _is_echo(one, at, *known)):
                self._put(registry, one, at)

    def of(self, registry: str, now: float) -> tuple[Measurement, ...]:
        return tuple(
            replace(one, age_ms=round((now - at) * 1000))
            for at, one in self._tables.get(registry, {}).values()
            if now < at + HISTORY_TTL
        )

    def registries(self) -> list[str]:
        return list(self._tables)

    def is_measured(self, registry: str, now: float) -> bool:
        """Return whether this node has measured a registry, or two others that are not both slower."""
        known = self.of(registry, now)
        is_own = any(one.node == self._own for one in known)
        return is_own or (len(known) > 1 and bool(self._comparable(registry, now)))

    def expected(self, registry: str, now: float, *, triers: Collection[int], within: float) -> Rates | None:
        """Return what this node can expect. Trials of the last `within` seconds outrank the history."""
        if not (known := self.of(registry, now)):
            return None
        best = Rates.best_of([_rates(one) for one in known])
        tried = {
            one.node: _rates(one)
            for one in self._comparable(registry, now)
            if one.node in triers and one.age_ms <= within * 1000
        }
        if tried:
            best = (tried.get(self._own) or Rates.best_of(tried.values()))._replace(total=best.total)
        if now < self._capped_until:
            best = best._replace(total=min(best.total, self._capacity_at(now) or best.total))
        return best

    def _comparable(self, registry: str, now: float) -> list[Measurement]:
        """Return the measurements that can show this node that a registry is slow."""
        slowest = self._capacity_at(now) / FACTOR
        return [one for one in self.of(registry, now) if one.node == self._own or one.capacity >= slowest]

    def _capacity_at(self, now: float) -> float:
        rate, until = self._capacity
        return rate if now < until else 0.0

    def _put(self, registry: str, one: Measurement, at: float) -> None:
        table = self._tables[registry] = self._tables.get(registry, {})
        table[one.node] = at, one
        if len(table) > MAX_MEASUREMENTS:
            del table[min(table, key=lambda node: table[node][0])]
        if one.node in table:
            self.on_changed()


def _rates(one: Measurement) -> Rates:
    return Rates(one.rate, one.blob_rate, one.latency_ms / 1000)


def _is_echo(one: Measurement, at: float, known_at: float, known: Measurement) -> bool:
    return at < known_at + REPORT_INTERVAL and _rates(one) == _rates(known)
