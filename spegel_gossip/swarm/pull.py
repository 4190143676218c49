"""One pull's state machine: it stays with its peers while it can afford to, and then tries the registry.

Only a pull's own methods change its fields, and only `_move` changes its state.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.bandwidth import SLOW_RATIO, Bandwidth
from spegel_gossip.swarm.history import LAP_BYTES, LAP_SECONDS, History
from spegel_gossip.swarm.mesh import SOURCES
from spegel_gossip.swarm.messages import TICK_INTERVAL, PullReport, Turn
from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.schedule import SLACK, Rates, Schedule, Work
from spegel_gossip.swarm.slots import DEFAULT_SLOTS
from spegel_gossip.swarm.state import MAX_BLOBS, Failure, Fallback, Fetch, Lease, Upstream
from spegel_gossip.swarm.transitions import TRANSITIONS, Decision, Reason, State
from spegel_gossip.swarm.writes import WriteTimer
from spegel_gossip.util.bounded import BoundedTable

PATIENCE: Final = 10.0
"""Seconds without progress after which a trial is lost, and a pull without a deadline is stalled."""

MAX_PATIENCE: Final = 20.0
"""Seconds without progress after which even a pull with a distant deadline is stalled.

containerd waits only 30 s for a response.
"""

LAST_RESORT_PATIENCE: Final = 30.0
"""Seconds without progress after which a pull is stalled, if it would probably fail at the registry."""

STALL_WRITES: Final = 2
"""A stall lasts at least this many of containerd's writes, which on a slow link exceed `MAX_PATIENCE`."""

WIN_RATIO: Final = 2.0
"""How many times faster than the peers a trial must be."""

TRIAL_GRACE: Final = 3.0
"""Seconds by which a write of a trial may take longer than one from the peers."""

RETRY_BACKOFF: Final = 2.0
"""After a lost trial, a pull's age must grow by this factor before the next."""

CHEAP_BYTES: Final = 16 << 20
CHEAP_SHARE: Final = 0.1
"""The budget for measuring a registry: `CHEAP_BYTES` of whole blobs, or this share of the bytes left."""


class Conditions(NamedTuple):
    """What a pull must know of the rest of its node."""

    leases: list[Lease]
    """The pull's unfinished leases."""

    share: float
    """The pull's share of the node's downloads."""

    is_registry_failing: bool
    is_stopping: bool
    is_starved: bool


class Trial(NamedTuple):
    lease: Lease
    in_transit: int
    """The bytes that the peers had under way when the trial began. They count in the peers' favour."""

    holders: frozenset[str]
    origins: tuple[str, ...]


@dataclass(slots=True)
class Tally:
    """A pull's trials so far. Reports carry totals, so that a lost or repeated one does no harm."""

    requests: int = 0
    """How often the pull has begun to ask for a turn. A grant is valid only for the latest request."""

    trials: int = 0
    """How many trials have started. An increase tells the owner that its turn was used."""

    spent: int = 0
    """The bytes of all trials, which count against the cost of finding out a rate."""

    lost: int = 0
    """The bytes of the lost trials, which count against the herd's ration."""


class Meter:
    """A mean over time."""

    def __init__(self) -> None:
        self.amount = self.seconds = 0.0

    def add(self, amount: float = 0.0, *, seconds: float = 0.0) -> None:
        self.amount, self.seconds = self.amount + amount, self.seconds + seconds

    def mean(self, *, plus: float = 0.0) -> float:
        return (self.amount + plus) / self.seconds if self.seconds else 0.0


class Pull:
    """The requests for one repository, from a manifest to the last layer."""

    def __init__(
        self,
        pull_id: int,
        upstream: Upstream,
        history: History,
        bandwidth: Bandwidth,
        now: float,
        *,
        on_decision: Callable[[Pull, Decision], None],
    ) -> None:
        self.id = pull_id
        self.upstream, self._on_decision = upstream, on_decision
        self._history, self._bandwidth = history, bandwidth
        self.state, self._cause = State.READING, Reason.LATE
        self.fallback = upstream.fallback
        self.schedule = Schedule()
        self.fetches: dict[Fetch, None] = {}
        """The open requests."""

        self.slots = DEFAULT_SLOTS
        """The most downloads that containerd has run at once."""

        self.is_impatient = False
        """Whether the pull has been slow, and so no longer relies on one source for a blob."""

        self.wanted: Fetch | None = None
        """The request for which the pull wants a trial."""

        self.trial: Trial | None = None
        self.slow_holders: frozenset[str] = frozenset()
        """The holders that were slower than a trial. Emptied once the pull has no time to try others."""

        self._started_at = self._retry_at = now
        self._sizes: BoundedTable[Digest, int] = BoundedTable(MAX_BLOBS)
        """The bytes that the pull needs of each blob, including the layers that it has yet to request."""

        self._downloads: BoundedTable[Digest, Fetch | Lease] = BoundedTable(MAX_BLOBS)
        """The latest request for each blob, or its lease once that has delivered."""

        self._is_tested = bandwidth.is_tested(upstream.registry, now)
        """Whether this node's link was measured before this pull began.

        This pull does not count, or a slow registry would make each new lease holder look slow.
        """

        self._manifests = 0
        self._writes = WriteTimer()
        self._peers = Meter()
        """The bytes per second and request since the pull last kept pace."""

        self._from_peers = 0
        self._trial_rate = 0.0
        """The rate of a trial that beat the peers, and that every slot may get."""

        self._share = Meter()
        """The pull's share of the node's downloads, and so of the registry's rate."""

        self._failures: dict[str, Failure] = {}
        self._tally = Tally()
        self._turn = Turn(0, (), is_granted=False)
        """The owner's latest response, which has the sums of the herd's tallies."""

    # Events.

    def opened(self, fetch: Fetch, upcoming: Mapping[Digest, int], now: float) -> None:
        sizes = {**upcoming, fetch.digest: fetch.remaining}
        added = [digest for digest in sizes if digest not in self._sizes]
        if fetch.digest not in self._downloads:
            self._sizes[fetch.digest] = fetch.remaining  # an earlier pull may have left a part
            self._manifests += fetch.is_manifest
        for digest in added:
            self._sizes[digest] = sizes[digest]
        self.fetches[fetch], self._downloads[fetch.digest] = None, fetch
        # A manifest can win a trial before the image's size is known.
        if added and self.state is State.LEFT and self._can_wait(now):
            self._move(Reason.MEASURED, now)

    def closed(self, fetch: Fetch) -> None:
        del self.fetches[fetch]
        self.schedule.record(completed=not fetch.remaining)

    def received(self, count: int) -> None:
        """Record bytes from a peer."""
        self.schedule.record(received=count)
        self._peers.add(count)
        self._from_peers += count

    def stored(self, fetch: Fetch, offset: int, written_at: float) -> None:
        """Record that containerd has written a request's bytes from `fetch.stored` up to `offset`."""
        self._writes.written(fetch.sends, offset=offset, count=offset - fetch.stored, at=written_at)

    def source_failed(self, source: str, failure: Failure) -> None:
        self._failures[source] = failure

    def ingested(self, lease: Lease, count: int, now: float) -> None:
        """Record bytes from the registry."""
        self.schedule.record(received=count, completed=not lease.is_unfinished)
        self._downloads[lease.fetch.digest] = lease
        self._judge_trial(now)

    def lease_failed(self, lease: Lease, now: float) -> None:
        if self.trial and self.trial.lease is lease and lease.is_announced and not lease.has_bytes:
            self._move(Reason.REGISTRY_FAILED, now)

    def answered(self, turn: Turn, now: float) -> None:
        if turn.spent and not (self._turn.spent or self._tally.spent):  # the first trial's node may help
            self.schedule.forgive()
            self._peers = Meter()
        self._turn = turn
        if turn.is_granted and self.state is State.ASKING and turn.request in {0, self._tally.requests}:
            self._move(Reason.TURN_GRANTED, now)

    def probed(self, now: float, take_lease: Callable[[Fetch, float], Lease], *, is_serving: bool) -> None:
        if self.fallback is Fallback.LAST_RESORT and is_serving:
            self.fallback = Fallback.WHEN_STALLED
        if self.state is not State.PROBING:
            return
        if not is_serving:
            self._move(Reason.REGISTRY_FAILED, now)
        elif (cause := self._complaint(self.fallback, now)) and (fetch := self._choose_trial(cause)):
            in_transit = sum(one.in_transit for one in self._reading() if one.has_bytes or one is fetch)
            self.trial = Trial(take_lease(fetch, now), in_transit, frozenset(fetch.holders), fetch.origins)
            self._tally.trials += 1
            self._tally.spent += fetch.remaining
            self._move(Reason.TRIAL_STARTED, now)
        else:
            self._move(Reason.RECOVERED, now)

    def tick(self, now: float, seconds: float, node: Conditions) -> None:
        self._judge_trial(now)
        self._advance(now, min(seconds, now - self._started_at), node)
        if self.state is State.LEFT:
            if self.slow_holders and not self._has_time_for_other_holders(now):
                self.slow_holders = frozenset()
            return
        fallback = Fallback.LAST_RESORT if node.is_registry_failing else self.fallback
        cause = self._complaint(fallback, now) if self.fetches else None
        if cause and (node.is_stopping or fallback is Fallback.LAST_RESORT):
            self._cause = cause
            self._move(Reason.STOPPING if node.is_stopping else Reason.LAST_RESORT, now)
        elif self.state in {State.READING, State.ASKING}:
            is_futile = cause is not Reason.STALLED and self._would_lose(now)
            self.wanted = None if cause is None or is_futile else self._choose_trial(cause)
            self._cause = cause or self._cause
            if bool(self.wanted) != (self.state is State.ASKING):
                self._move(self._cause if self.wanted else Reason.RECOVERED, now)
        self.is_impatient |= self.schedule.is_slipping

    # Queries.

    @property
    def has_blobs(self) -> bool:
        """Whether the pull is past its manifests."""
        return len(self._sizes) > self._manifests

    @property
    def has_used_registry(self) -> bool:
        """Whether the pull may have a tally or a measurement that matters to other pulls."""
        return self._tally.trials > 0 or any(isinstance(one, Lease) for one in self._downloads.values())

    def prefers_registry(self, fetch: Fetch) -> bool:
        """Return whether a request must go to the registry, whatever the blob's owner says.

        Nodes that have left the same holder fetch its layers in different orders, so they can still share.
        """
        if self.state is not State.LEFT:
            return False
        return not self.slow_holders or (fetch.has_deal and self.slow_holders.issuperset(fetch.holders))

    def limit(self, now: float) -> float:
        """Return the best rate that this node has ever reached, or infinity if it may be faster."""
        return max(self._history.capacity, self._bandwidth.best(now)) if self._is_tested else math.inf

    def outpaces_origins(self, fetch: Fetch, wait: float, now: float) -> bool:
        """Return whether a request's entry points are known to be too slow to begin with them.

        By their own limits, they need `wait` seconds more.
        """
        if self.fallback is not Fallback.WHEN_LATE or fetch.has_begun or fetch.is_small:
            return False
        wait = max(wait, fetch.remaining / (self._bandwidth.beaten_rate(fetch.origins, now) or math.inf))
        rates = self._history.expected(self.upstream.registry, now)
        at_registry = rates.latency + fetch.remaining / min(rates.for_requests(1), self.limit(now))
        return rates.total < math.inf and wait > SLOW_RATIO * at_registry

    def has_failed(self, source: str) -> bool:
        return source in self._failures

    def waits_for(self, source: str, now: float) -> bool:
        """Return whether to try a failed source again, when the only alternative is the registry."""
        may_have_paused = self._failures.get(source) is Failure.SILENT
        return self.fallback is Fallback.LAST_RESORT or (may_have_paused and self._spare(now) >= SLACK)

    def report(self, now: float) -> PullReport:
        registry, repository, _ = self.upstream
        return PullReport(
            self.id,
            registry,
            repository,
            self._history.of(registry, now),
            trial_size=max(1, self.wanted.remaining) if self.wanted else 0,
            trials=self._tally.trials,
            has_won=self.state is State.LEFT,
            is_trying=self.state is State.TRYING,
            spent=self._tally.spent,
            lost=self._tally.lost,
            request=self._tally.requests,
            largest=max(self._sizes.values(), default=0),
        )

    # The schedule.

    def _advance(self, now: float, seconds: float, node: Conditions) -> None:
        reading = self._reading()
        self.slots = max(self.slots, len(reading), sum(lease.has_bytes for lease in node.leases))
        self._share.add(node.share * seconds, seconds=seconds)
        self._peers.add(seconds=seconds * len(reading))
        waits_for_peers = reading and not any(fetch.is_blocked for fetch in self.fetches)
        # A starved mirror also keeps requests waiting that it has not read yet.
        waits_for_mirror = node.is_starved and (reading or not node.leases)
        self.schedule.advance(
            seconds if waits_for_peers or waits_for_mirror else 0.0,
            self._expected(now),
            requests=max(1, min(self.slots, len(reading) + len(node.leases))),
            in_transit=sum(fetch.in_transit for fetch in reading),
        )
        self._history.received(self._from_peers / max(TICK_INTERVAL, now - self._started_at))
        keeps_pace = self.state is State.READING and self.schedule.behind <= 0
        if keeps_pace and self._peers.seconds >= LAP_SECONDS * len(reading) > 0:
            self._peers = Meter()

    def _reading(self) -> list[Fetch]:
        return [fetch for fetch in self.fetches if fetch.ending is None and fetch.remaining]

    def _work(self) -> Work:
        # Manifests and the config come one by one, and the layers a slot each.
        serial = min(len(self._sizes), 1 + self._manifests)
        return Work(
            sizes=list(self._sizes.values()),
            remaining=[
                download.remaining if (download := self._downloads.get(digest)) else size
                for digest, size in self._sizes.items()
            ],
            in_transit=sum(fetch.in_transit for fetch in self._reading()),
            round_trips=serial + math.ceil((len(self._sizes) - serial) / self.slots),
            slots=self.slots,
            write_pace=self._writes.pace,
        )

    def _expected(self, now: float) -> Rates:
        """Return the rates that the pull would get with no mirror.

        A steady flow from complete copies should fill the node's link, so the registry gets the benefit of
        the doubt. A pause or a lease holder's pace says nothing against the peers.
        """
        has_holders = self.fetches and all(fetch.holders for fetch in self.fetches)
        is_steady = has_holders and self.schedule.steady_for >= LAP_SECONDS
        estimate = self._history.possible if is_steady else self._history.expected
        total, per_blob, latency = estimate(self.upstream.registry, now)
        total = max(total, self._trial_rate * self.slots)
        return Rates(total * (self._share.mean() or 1.0), per_blob, min(latency, PATIENCE))

    def _can_wait(self, now: float) -> bool:
        """Return whether the pull should stay with its peers, although the registry is faster."""
        return self._cause is not Reason.STALLED and self._spare(now) >= SLACK

    def _has_time_for_other_holders(self, now: float) -> bool:
        if len(self.slow_holders) >= SOURCES:  # if a whole deal of holders was slow, others will be too
            return False
        can_finish = self.schedule.spare(self._work(), self._expected(now), reserve=0.0) > 0
        return can_finish and not self.schedule.is_late(self._spare(now))

    def _spare(self, now: float) -> float:
        """Return the seconds for which the pull can still wait.

        If only single downloads were measured, the registry might give that rate to every slot at once, and
        the bound must hold in that case too.
        """
        rates = self._expected(now)
        if not (self._trial_rate or self._history.is_total_known(self.upstream.registry, now)):
            rates = rates._replace(total=rates.total * self.slots)
        return self.schedule.spare(self._work(), rates)

    def _complaint(self, fallback: Fallback, now: float) -> Reason | None:
        """Return the reason to try the registry, or None if the pull should keep waiting for its peers."""
        schedule, is_measured = self.schedule, self._history.is_measured(self.upstream.registry, now)
        if is_measured and not schedule.is_slipping:
            return None
        work, rates = self._work(), self._expected(now)
        slowest_write = STALL_WRITES * work.in_transit / rates.total
        patience = {
            Fallback.WHEN_LATE: max(MAX_PATIENCE, slowest_write) if is_measured else PATIENCE,
            Fallback.WHEN_STALLED: PATIENCE,
            Fallback.LAST_RESORT: LAST_RESORT_PATIENCE,
        }
        if schedule.stalled_for >= patience[fallback]:
            return Reason.STALLED
        if fallback is not Fallback.WHEN_LATE:
            return None
        if rates.total < math.inf and schedule.is_late(self._spare(now)):
            return Reason.LATE
        if is_measured:
            return None
        # Runs share the link, so it may be far faster than they show. Leave once the pull is sure to be late.
        link = self._unused_link(now)
        if link and schedule.spare(work, Rates(link, link), reserve=SLOW_RATIO - 1) <= 0:
            return Reason.LATE
        return Reason.UNMEASURED if schedule.may_be_late(work) else None

    def _unused_link(self, now: float) -> float | None:
        """Return the rate of this node's link, if the entry points' own links hold the pull far below it.

        Behind a slow registry, an entry point sends its pieces as fast as any peer, and is idle in between.
        """
        reading = self._reading()
        slow = self._bandwidth.slow_rate({name for fetch in reading for name in fetch.origins}, now)
        if slow is None:
            return None
        flow = sum((one.offset - one.start) / max(TICK_INTERVAL, now - one.started_at) for one in reading)
        # An entry point has about as many readers as a reader has sources.
        uplink, link = slow * max(len(fetch.sources) for fetch in reading), self._bandwidth.best(now)
        # A full uplink carries more than the flow, because it sends some pieces twice.
        return link if uplink <= SLOW_RATIO * flow <= link and WIN_RATIO * uplink <= link else None

    # Trials.

    def _would_lose(self, now: float) -> bool:
        """Return whether the pull's last trial or the herd's trials speak against another."""
        return now < self._retry_at or self._turn.lost > sum(self._sizes.values())

    def _choose_trial(self, cause: Reason) -> Fetch | None:
        """Return the smallest request that is large enough to measure a rate, or else the largest."""
        candidates = self._reading()
        if cause is Reason.UNMEASURED:
            spent, share = self._turn.spent, CHEAP_SHARE * sum(self._work().remaining)
            candidates = [
                one for one in candidates if spent + one.size <= CHEAP_BYTES or spent + one.remaining <= share
            ]
        return min(
            candidates,
            key=lambda fetch: (-min(fetch.remaining, STEP_BYTES + LAP_BYTES), fetch.remaining),
            default=None,
        )

    def _judge_trial(self, now: float) -> None:
        if self.trial is None:
            return
        lease, in_transit, holders, origins = self.trial
        # A trial that takes far longer for one write than the peers would must not keep the others waiting.
        write_seconds = self._expected(now).latency + STEP_BYTES / max(1.0, self._peers.mean())
        timeout = min(PATIENCE, TRIAL_GRACE + write_seconds)
        is_silent = now >= max(lease.queued_at, lease.written_at) + timeout
        is_over = lease.rates is not None or is_silent or not lease.is_unfinished
        is_measuring = self._cause is Reason.UNMEASURED
        if is_measuring and not is_over:
            return
        if lease.rate > WIN_RATIO * self._peers.mean(plus=in_transit):
            self._bandwidth.beaten(origins, now)
            self._trial_rate = lease.rate if is_measuring and lease.rates else 0.0
            can_wait = self._history.is_measured(self.upstream.registry, now) and self._can_wait(now)
            self._move(Reason.MEASURED if can_wait else Reason.TRIAL_WON, now)
        elif is_over:
            self._tally.lost += lease.fetch.remaining
            self._retry_at = self._started_at + RETRY_BACKOFF * (now - self._started_at)
            self._trial_rate = 0.0
            if lease.rates and holders:
                self._history.cap(now)
            self._move(Reason.TRIAL_LOST, now)

    def _move(self, reason: Reason, now: float) -> None:
        sources, target, _ = TRANSITIONS[reason]
        assert self.state in sources, (self.state, reason)  # noqa: S101
        requests = max(1, len(self._reading()) + bool(self.trial))
        expected = self._expected(now).for_requests(requests) / requests
        fetch = self.trial.lease.fetch if self.trial else self.wanted
        decision = Decision(
            reason,
            self._cause,
            "/".join(self.upstream[:2]),
            fetch.digest if fetch else next(reversed(self._downloads)),
            peer_rate=self._peers.mean(),
            expected_rate=expected if expected < math.inf else None,
            trial_rate=self.trial.lease.rate if self.trial and target is not State.TRYING else None,
        )
        self.state = target
        self.slow_holders = self.trial.holders if self.trial and reason is Reason.TRIAL_WON else frozenset()
        if self.slow_holders:
            self.schedule.forgive()
        self._tally.requests += target is State.ASKING
        self.trial = self.trial if target is State.TRYING else None
        self.wanted = self.wanted if target in {State.ASKING, State.PROBING} else None
        self._on_decision(self, decision)
