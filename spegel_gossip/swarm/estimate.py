"""Says how long a pull can still wait for its peers. `Pull` acts on that, and estimates nothing itself.

The answer has two inputs: the rates that the pull would get with no mirror, and the seconds that count
against its deadline. This module chooses both, and `schedule` does the arithmetic.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from spegel_gossip.swarm.bandwidth import Bandwidth
from spegel_gossip.swarm.contention import combined
from spegel_gossip.swarm.history import LAP_SECONDS, History
from spegel_gossip.swarm.schedule import SLACK, Rates, Schedule
from spegel_gossip.swarm.state import Lease
from spegel_gossip.swarm.transitions import Reason
from spegel_gossip.swarm.workload import Workload

PATIENCE: Final = 10.0
"""Seconds without progress after which a trial is lost, and a pull without a deadline is stalled."""

MAX_PATIENCE: Final = 20.0
"""Seconds without progress after which even a pull with a distant deadline is stalled.

containerd waits only 30 s for a response.
"""

STALL_WRITES: Final = 2
"""A stall lasts at least this many of containerd's writes, which on a slow link exceed `MAX_PATIENCE`."""


class Conditions(NamedTuple):
    """What a pull must know of the rest of its node."""

    leases: list[Lease]
    """The pull's unfinished leases."""

    share: float
    """The pull's share of the node's downloads."""

    is_registry_failing: bool
    is_stopping: bool
    is_mirror_lagging: bool
    """Whether the mirror's ticks come late, for any reason. More of the pull's time then counts as delay."""

    busy_node_multiplier: float
    """How much busy CPUs slow the whole node, containerd included. The delay is divided by this."""


class Meter:
    """A mean over time."""

    def __init__(self) -> None:
        self.amount = self.seconds = 0.0

    def add(self, amount: float = 0.0, *, seconds: float = 0.0) -> None:
        self.amount, self.seconds = self.amount + amount, self.seconds + seconds

    def mean(self, *, plus: float = 0.0) -> float:
        return (self.amount + plus) / self.seconds if self.seconds else 0.0


class Estimate:
    def __init__(self, registry: str, workload: Workload, history: History, bandwidth: Bandwidth) -> None:
        self._registry, self._workload = registry, workload
        self._history, self._bandwidth = history, bandwidth
        self.schedule = Schedule()
        self.ceiling = 0
        """The most that the registry has given a node that tried it beside a lease holder, and lost; or 0.

        Two nodes have then found the registry slow. It stands in for a measurement during this pull.
        """

        self.slot_rate = 0.0
        """The rate of a trial that has measured the registry and won. Every slot may get as much."""

        self._own_limit = math.inf
        """The best rate of a slow node, if no registry has given it more either."""

        self._longest_pause = 0.0
        self._share = Meter()
        """The pull's share of the node's downloads, and so of the registry's rate."""

    def advance(self, now: float, seconds: float, node: Conditions) -> None:
        """Count the last `seconds` against the deadline, unless they would have passed with no mirror too."""
        workload, reading = self._workload, self._workload.reading()
        slowness = self._history.slowness(self._registry, now)
        self._own_limit = slowness.own_rate if slowness and slowness.has_tried_registry else math.inf
        self._share.add(node.share * seconds, seconds=seconds)
        waits_for_peers = reading and not any(fetch.is_blocked for fetch in workload.fetches)
        # A lagging mirror also keeps requests waiting that it has not read yet.
        waits_for_mirror = node.is_mirror_lagging and (reading or not node.leases)
        self.schedule.advance(
            seconds if waits_for_peers or waits_for_mirror else 0.0,
            self.rates(now),
            requests=max(1, min(workload.slots, len(reading) + len(node.leases))),
            in_transit=sum(fetch.in_transit for fetch in reading),
            multiplier=combined(node.busy_node_multiplier, (fetch.origin_multiplier for fetch in reading)),
        )
        if self._is_paused(now):
            self._longest_pause = max(self._longest_pause, self.schedule.stalled_for)

    @property
    def is_node_slow(self) -> bool:
        return self._own_limit < math.inf

    def is_measured(self, now: float) -> bool:
        return self.ceiling > 0 or self.is_node_slow or self._history.is_measured(self._registry, now)

    def rates(self, now: float) -> Rates:
        """Return the rates that the pull would get with no mirror.

        A steady flow from complete copies should fill the node's link, so the registry gets the benefit of
        the doubt. A pause or a lease holder's pace says nothing against the peers.
        """
        fetches = self._workload.fetches
        has_holders = fetches and all(fetch.holders for fetch in fetches)
        is_steady = has_holders and self.schedule.steady_for >= LAP_SECONDS
        estimate = self._history.possible if is_steady else self._history.expected
        total, per_blob, latency = estimate(self._registry, now)
        if total == math.inf and self.ceiling:
            total = per_blob = self.ceiling
        # A slow node's measurement must not lower what this herd has seen.
        total = max(total, self.ceiling, self.slot_rate * self._workload.slots)
        per_blob = max(per_blob, self.ceiling)
        if total == math.inf or self._is_own_bottleneck():
            total = min(total, self._own_limit)
        return Rates(total * (self._share.mean() or 1.0), per_blob, min(latency, PATIENCE))

    def _is_own_bottleneck(self) -> bool:
        """Return whether the node is still as slow as it remembers. A single source may be slow itself."""
        if not self.is_node_slow:
            return False
        layers = (fetch for fetch in self._workload.reading() if not fetch.is_small)
        return len({name for fetch in layers for name in fetch.sources_ahead()}) > 1

    def spare(self, now: float) -> float:
        """Return the seconds for which the pull can still wait.

        If only single downloads were measured, the registry might give that rate to every slot at once, and
        the bound must hold in that case too.
        """
        rates = self.rates(now)
        if not (self.slot_rate or self._history.is_total_known(self._registry, now)):
            rates = rates._replace(total=rates.total * self._workload.slots)
        return self.schedule.spare(self._workload.work(), rates)

    def can_wait(self, now: float) -> bool:
        """Return whether the pull can afford a pause of its peers, and still switch to the registry."""
        return self.spare(now) >= SLACK

    def is_in_time(self, now: float) -> bool:
        """Return whether the pull is not late, and the registry alone could still meet its deadline."""
        can_finish = self.schedule.spare(self._workload.work(), self.rates(now), reserve=0.0) > 0
        return can_finish and not self.schedule.is_late(self.spare(now))

    def complaint(self, now: float) -> Reason | None:
        """Return why the pull cannot wait any longer, or None if it can."""
        schedule, is_measured = self.schedule, self.is_measured(now)
        if is_measured and not schedule.is_slipping:
            return None
        reading, rate = self._workload.reading(), self.rates(now).total
        slowest_write = self._slowest_write(now)
        if schedule.stalled_for >= (max(MAX_PATIENCE, slowest_write) if is_measured else PATIENCE):
            return Reason.STALLED
        if rate < math.inf and schedule.is_late(self.spare(now)):
            return Reason.LATE
        if self._history.is_measured(self._registry, now):
            return None
        if not schedule.may_be_late(self._workload.work(), excused=min(self._longest_pause, SLACK)):
            return None
        if self._bandwidth.is_behind_slow_link(reading, now):
            return Reason.LATE
        return None if is_measured else Reason.UNMEASURED

    def _slowest_write(self, now: float) -> float:
        """Return for how long healthy peers may send nothing, or 0 if no rate is known."""
        in_transit = sum(fetch.in_transit for fetch in self._workload.reading())
        return STALL_WRITES * in_transit / self.rates(now).total

    def _is_paused(self, now: float) -> bool:
        """Return whether the peers are silent for longer than the known rate explains.

        That gives no reason to suspect that the registry is faster than its one measurement.
        """
        return self.schedule.stalled_for > 0 and 0 < self._slowest_write(now) <= self.schedule.stalled_for
