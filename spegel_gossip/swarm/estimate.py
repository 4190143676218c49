"""Says how long a pull can still wait for its peers. `Pull` acts on that, and estimates nothing itself.

The answer has two inputs: the rates that the pull would get with no mirror, and the seconds that count
against its deadline. This module chooses both, and `schedule` does the arithmetic.

All requests of a pull share one deadline, so that each layer does not add a new delay. Time spent waiting for
the node's own containerd does not count, because a slow disk is just as slow with no mirror.

A slow node bases its deadline on its own best rate only if it has tried a registry, and was slow there too.
If the registry's rate is known, at least two sources must also have far more of a layer than the node has
been able to receive. With only one such source, the slow link could be the source's.

The comments in `rates` and `complaint` give the case that fails without each branch. A name in backticks is a
scenario in tests/simulation/long_pulls.py, and most other cases are in tests/unit/swarm/test_estimate.py.
"""

import math
from typing import Final, NamedTuple

from spegel_gossip.swarm.bandwidth import SLOW_RATIO, Bandwidth
from spegel_gossip.swarm.contention import combined
from spegel_gossip.swarm.history import LAP_BYTES, LAP_SECONDS, History
from spegel_gossip.swarm.schedule import BOUND, FACTOR, SLACK, Rates, Schedule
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

    registry_distance: float
    """The round-trip time to the pull's registry in seconds, or 0 if no probe has connected."""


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
        """The best rate of a trial or timed probe that has lost against a lease holder, or 0.

        Two nodes have then found the registry slow, so this pull uses the rate in place of a measurement.
        """

        self.slot_rate = 0.0
        """The rate of a trial that has measured the registry and won. Each slot may reach that rate."""

        self._own_limit = math.inf
        """This node's best rate, if the node is slow and its downloads from registries were slow too."""

        self._longest_pause = 0.0
        self._registry_distance = 0.0
        self._waited_for_leases = 0.0
        """The seconds for which the pull has waited for blobs that other nodes were still downloading."""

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
        rates = self.rates(now)
        if waits_for_peers and self._is_trailing():  # Small blobs that finish meanwhile make up no time.
            rates = rates._replace(latency=0.0)
        self.schedule.advance(
            seconds if waits_for_peers or waits_for_mirror else 0.0,
            rates,
            requests=max(1, min(workload.slots, len(reading) + len(node.leases))),
            in_transit=sum(fetch.in_transit for fetch in reading),
            multiplier=combined(node.busy_node_multiplier, (fetch.origin_multiplier for fetch in reading)),
        )
        self._registry_distance = node.registry_distance
        if waits_for_peers and not all(fetch.holders for fetch in reading):
            self._waited_for_leases += seconds
        if self._is_paused(now):
            self._longest_pause = max(self._longest_pause, self.schedule.stalled_for)

    @property
    def is_node_slow(self) -> bool:
        return self._own_limit < math.inf

    def is_measured(self, now: float) -> bool:
        return self.ceiling > 0 or self.is_node_slow or self._history.is_measured(self._registry, now)

    def rates(self, now: float) -> Rates:
        """Return the rates that the pull would get with no mirror.

        A steady flow from complete copies should fill the node's link, so it is compared with the optimistic
        rates of `History.possible`. A pause, or a lease holder's pace, does not show that peers are slow.
        """
        fetches = self._workload.fetches
        # Optimistic rates would send the readers of a healthy lease holder to the registry
        # (`herd_follows_the_winner_beside_a_complete_copy`).
        has_holders = fetches and all(fetch.is_fed_by_holders for fetch in fetches)
        # They would also turn one pause into a copy (`fast_holder_pauses_beside_a_slow_registry`).
        is_steady = has_holders and self.schedule.steady_for >= LAP_SECONDS
        # Without them, one low measurement excuses a slow holder (`slow_holder_after_a_slow_spell`).
        estimate = self._history.possible if is_steady else self._history.expected
        total, per_blob, latency = estimate(self._registry, now)
        # After a lost trial at an unmeasured registry, a pull would follow peers that slow to a trickle.
        if total == math.inf and self.ceiling:
            total = per_blob = self.ceiling
        # A slow node's measurement would lower what this herd has seen, and so excuse that node. One trial
        # understates a registry that limits each connection (`first_trial_meets_a_throttled_connection`).
        total = max(total, self.ceiling, self.slot_rate * self._workload.slots)
        per_blob = max(per_blob, self.ceiling)
        # A slow node would have no deadline at a new registry, and always be late at a measured registry.
        if total == math.inf or self._is_own_bottleneck():
            total = min(total, self._own_limit)
        # Without the share, ten pulls on one node would each expect the whole rate, and all be late.
        # Without the cap, one download that began minutes late would excuse a trickle.
        return Rates(total * (self._share.mean() or 1.0), per_blob, min(latency, PATIENCE))

    def _is_trailing(self) -> bool:
        """Return whether bytes arrive steadily, although a source has far more of some layer to send.

        The links to the peers then set the pull's pace, and the registry's round trips do not.
        """
        layers = (fetch for fetch in self._workload.reading() if fetch.remaining >= LAP_BYTES)
        return self.schedule.steady_for >= LAP_SECONDS and any(fetch.sources_ahead() for fetch in layers)

    def _is_own_bottleneck(self) -> bool:
        """Return whether this slow node lags behind several sources. A single source may be slow itself."""
        if not self.is_node_slow:
            return False
        layers = (fetch for fetch in self._workload.reading() if not fetch.is_small)
        return len({name for fetch in layers for name in fetch.sources_ahead()}) > 1

    def spare(self, now: float) -> float:
        """Return the seconds for which the pull can still wait.

        If only single downloads were measured, the registry might give that rate to every slot at once, and
        the bound must hold in that case too.

        At a far registry, the probe, the login and slow start take about as long as the round trips of a
        whole pull, so a pull that steadily trails its sources reserves that time. A pull that waits for a
        lease holder does not, because the lease holder is already making those round trips.
        """
        rates = self.rates(now)
        if not (self.slot_rate or self._history.is_total_known(self._registry, now)):
            rates = rates._replace(total=rates.total * self._workload.slots)
        work = self._workload.work()
        startup = work.round_trips * rates.latency if self._is_trailing() else 0.0
        return self.schedule.spare(work, rates, startup=startup)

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
        # A link that keeps the pace of a lost trial would be left as slow below. Without a measurement there
        # is no pace to keep, and a steady but slow link would never be left.
        if is_measured and not schedule.is_slipping:
            return None
        reading, rate = self._workload.reading(), self.rates(now).total
        slowest_write = self._slowest_write(now)
        # A distant deadline would keep a large pull with silent peers until containerd times out. With no
        # deadline, only a stall lets a large layer leave them. On a very slow link, healthy peers are silent
        # for longer (`one_write_takes_over_20_seconds`).
        if schedule.stalled_for >= (max(MAX_PATIENCE, slowest_write) if is_measured else PATIENCE):
            return Reason.STALLED
        # This is the usual way to leave a slow holder. Without a rate, any pause of `SLACK` would look late.
        if rate < math.inf and schedule.is_late(self.spare(now)):
            return Reason.LATE
        # The guesses below would make a holder's short pause cost a copy, although the deadline is far.
        if self._history.is_measured(self._registry, now):
            return None
        # A pull that ends within the bound would start a trial, and so would one whose only source has
        # paused (`only_source_pauses`).
        if not schedule.may_be_late(self._workload.work(), excused=self._excused()):
            return None
        # A first herd would stay behind a slow lease holder if its layers are too large for a cheap trial.
        # But a healthy link that loses its first packets looks slow too (tests/simulation/test_queues.py).
        if self._bandwidth.is_behind_slow_link(reading, now) and not self._link_may_recover(now):
            return Reason.LATE
        # Without a trial, the pull would stay with a slow holder for lack of a rate. After a lost trial, or
        # on a slow node, the pull has a rate, and each pause would measure the registry again.
        return None if is_measured else Reason.UNMEASURED

    def _link_may_recover(self, now: float) -> bool:
        """Return whether to wait for an entry point that sends slowly, but has downloaded quickly.

        A healthy link also starts slowly, because TCP's slow start and retransmissions wait in the queue
        behind the entry point's own download. That takes no longer for a larger image, so the link gets
        `BOUND` seconds besides its longest pause. The pull must also have time to spare, assuming that the
        registry could fill this node's link.
        """
        link, download = self._bandwidth.best(now), self._history.expected(self._registry, now).total
        is_download_quick = link / SLOW_RATIO < download < math.inf
        is_starting = self.schedule.waited - self._longest_pause < BOUND
        has_time = is_download_quick and self.schedule.spare(self._workload.work(), Rates(link, link)) > 0
        return is_starting and has_time

    def _excused(self) -> float:
        """Return the seconds of waiting that give no reason to try an unmeasured registry.

        These are up to `SLACK` of a pause, and the wait for lease holders that the registry's distance
        explains. Like any time that the pull would take with no mirror, the distance counts `FACTOR` times.
        """
        unavoidable = self._workload.work().least_seconds(self._registry_distance)
        return min(self._longest_pause, SLACK) + min(self._waited_for_leases, FACTOR * unavoidable)

    def _slowest_write(self, now: float) -> float:
        """Return for how long healthy peers may send nothing, or 0 if no rate is known."""
        in_transit = sum(fetch.in_transit for fetch in self._workload.reading())
        return STALL_WRITES * in_transit / self.rates(now).total

    def _is_paused(self, now: float) -> bool:
        """Return whether the peers are silent for longer than the known rate explains.

        Such a pause does not suggest that the registry is faster than its only measurement.
        """
        return self.schedule.stalled_for > 0 and 0 < self._slowest_write(now) <= self.schedule.stalled_for
