"""One pull's state machine: it stays with its peers while it can afford to, and then tries the registry.

`estimate` says how long that is. Only a pull's own methods change its fields, and only `_move` changes
its state.

A lost trial postpones the next trial instead of ruling it out, because a slow registry may recover.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from spegel_gossip.interfaces.messages import capped
from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.bandwidth import Bandwidth
from spegel_gossip.swarm.estimate import PATIENCE, Conditions, Estimate, Meter
from spegel_gossip.swarm.giving_way import GivingWay
from spegel_gossip.swarm.history import LAP_BYTES, LAP_SECONDS, History
from spegel_gossip.swarm.mesh import SOURCES
from spegel_gossip.swarm.messages import TICK_INTERVAL, PullReport, Turn
from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.state import Failure, Fallback, Fetch, Lease, Upstream
from spegel_gossip.swarm.transitions import TRANSITIONS, Decision, Reason, State
from spegel_gossip.swarm.workload import Workload

LAST_RESORT_PATIENCE: Final = 30.0
"""Seconds without progress after which a pull is stalled, if it would probably fail at the registry."""

WIN_RATIO: Final = 2.0
"""How many times faster than the peers a trial must be."""

TRIAL_GRACE: Final = 3.0
"""Seconds by which a write of a trial may take longer than a write at the rate that would win."""

RETRY_BACKOFF: Final = 2.0
"""After a lost trial, a pull's time of reading from peers must grow by this factor before its next trial."""

CHEAP_BYTES: Final = 16 << 20
CHEAP_SHARE: Final = 0.1
"""The budget for measuring a registry: `CHEAP_BYTES` of whole blobs, or this share of the bytes left."""


class Trial(NamedTuple):
    lease: Lease
    in_transit: int
    """The bytes that the peers had under way when the trial began. They count in the peers' favour."""

    holders: frozenset[str]


@dataclass(slots=True)
class Tally:
    """A pull's trials so far. Reports carry totals, so that a lost or repeated report does no harm."""

    requests: int = 0
    """How often the pull has begun to ask for a turn. A grant is valid only for the latest request."""

    trials: int = 0
    """How many trials have started, or have ended with their probe.

    An increase tells the owner that its turn was used.
    """

    spent: int = 0
    """The bytes of all trials, which count against the budget for measuring a registry."""

    lost: int = 0
    """The bytes of the lost trials, which `Pull._would_lose` limits for the whole herd."""

    ceiling: int = 0
    """The best rate of the trials and probes that lost to a lease holder. See `Estimate.ceiling`."""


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
        self._history = history
        self.state, self._cause = State.READING, Reason.LATE
        self.fallback = upstream.fallback
        self.workload = Workload()
        self._estimate = Estimate(upstream.registry, self.workload, history, bandwidth)
        self.schedule = self._estimate.schedule
        self.giving_way = GivingWay(upstream, self.workload, history)
        self.is_impatient = False
        """Whether the pull has been slow, and so no longer relies on one source for a blob."""

        self.wanted: Fetch | None = None
        """The request for which the pull wants a trial."""

        self.trial: Trial | None = None
        self.slow_holders: frozenset[str] = frozenset()
        """The holders that were slower than a trial. The pull still reads from other holders.

        The set is emptied once the pull has no time to try other holders, or has left `SOURCES` slow holders.
        """

        self._started_at = self._retry_at = now
        self._read_for = 0.0
        """The seconds for which the pull has read from peers. Time at the registry does not count."""

        self._peers = Meter()
        """The bytes per second and request since the pull last kept pace."""

        self._from_peers = 0
        self._holds_leases = False
        """Whether the pull has downloads at the registry besides its trial."""

        self._failures: dict[str, Failure] = {}
        self._tally = Tally()
        self._turn = Turn(0, (), is_granted=False)
        """The owner's latest response, which has the sums of the herd's tallies."""

    # Events.

    def opened(self, fetch: Fetch, upcoming: Mapping[Digest, int], now: float) -> None:
        has_grown = self.workload.opened(fetch, upcoming)
        # A manifest can win a trial before the image's size is known.
        if has_grown and self.state is State.LEFT and self._can_wait(now):
            self._move(Reason.MEASURED, now)

    def manifest_declined(self, manifest: Digest) -> None:
        """Record a manifest that is left to the registry. Its round trip counts as with no mirror."""
        self.schedule.record(is_completed=manifest not in self.workload.declined_manifests)
        self.workload.declined_manifests[manifest] = None

    def closed(self, fetch: Fetch) -> None:
        self.workload.closed(fetch)
        self.schedule.record(is_completed=not fetch.remaining)

    def received(self, count: int) -> None:
        """Record bytes from a peer."""
        self.schedule.record(received=count)
        self._peers.add(count)
        self._from_peers += count

    def source_failed(self, source: str, failure: Failure) -> None:
        self._failures[source] = failure

    def ingested(self, lease: Lease, count: int, now: float) -> None:
        """Record bytes from the registry."""
        self.schedule.record(received=count, is_completed=not lease.is_unfinished)
        self.workload.ingested(lease)
        self._judge_trial(now)

    def lease_failed(self, lease: Lease, now: float) -> None:
        if self.trial and self.trial.lease is lease and lease.has_declined and not lease.has_bytes:
            self._move(Reason.REGISTRY_FAILED, now)

    def answered(self, turn: Turn, now: float) -> None:
        if turn.spent and not (self._turn.spent or self._tally.spent):  # the first trial's node may help
            self.schedule.forgive()
            self._peers = Meter()
        if turn.ceiling and turn.lost > max(self._turn.lost, self._tally.lost):  # this pull would lose too
            self._back_off(now)
        self._turn, self._estimate.ceiling = turn, max(self._estimate.ceiling, turn.ceiling)
        if turn.is_granted and self.state is State.ASKING and turn.request in {0, self._tally.requests}:
            self._move(Reason.TURN_GRANTED, now)

    def probed(
        self, now: float, take_lease: Callable[[Fetch, float], Lease], *, is_serving: bool, rate: float
    ) -> None:
        """Record a probe of the registry. `rate` is an upper bound on a download's rate, or infinity."""
        if self.fallback is Fallback.LAST_RESORT and is_serving:
            self.fallback = Fallback.WHEN_STALLED
        if self.state is not State.PROBING:
            return
        cause = self._complaint(self.fallback, now)
        fetch = self._choose_trial(cause) if cause else None
        if not is_serving:
            self._move(Reason.REGISTRY_FAILED, now)
        elif not self._is_promising(rate, cause or self._cause, now):
            # A pull that has recovered must heed the probe too, or it would probe after each burst of pieces.
            self._tally.trials += 1
            self._lose(now, cost=STEP_BYTES, ceiling=rate)
            if self._estimate.is_node_slow and fetch and fetch.holders:
                self._history.cap(now)
            self._move(Reason.PROBE_LOST, now)
        elif fetch:
            reading = self.workload.reading()
            in_transit = sum(one.in_transit for one in reading if one.has_bytes or one is fetch)
            self.trial = Trial(take_lease(fetch, now), in_transit, frozenset(fetch.holders))
            self._tally.trials += 1
            self._tally.spent += fetch.remaining
            self._move(Reason.TRIAL_STARTED, now)
        else:
            self._move(Reason.RECOVERED, now)

    def tick(self, now: float, seconds: float, node: Conditions) -> None:
        self._judge_trial(now)
        seconds = min(seconds, now - self._started_at)
        if self.giving_way.is_idle:  # No peer is to blame for this time.
            self.giving_way.idled(seconds, now)
            seconds = 0.0
        self._advance(now, seconds, node)
        if self.state is State.LEFT:
            # If a whole deal of holders was slow, others will be too.
            are_many = len(self.slow_holders) >= SOURCES
            if self.slow_holders and (are_many or not self._estimate.is_in_time(now)):
                self.slow_holders = frozenset()
            return
        fallback = Fallback.LAST_RESORT if node.is_registry_failing else self.fallback
        cause = self._complaint(fallback, now) if self.workload.fetches else None
        if cause and (node.is_stopping or fallback is Fallback.LAST_RESORT):
            self._cause = cause
            self._move(Reason.STOPPING if node.is_stopping else Reason.LAST_RESORT, now)
        elif self.state in {State.READING, State.ASKING}:
            is_futile = cause is not Reason.STALLED and self._would_lose(now)
            self.wanted = None if cause is None or is_futile else self._choose_trial(cause)
            self._cause = cause or self._cause
            if self.wanted and self.state is State.READING:
                self._move(self._cause, now)
            elif not self.wanted and self.state is State.ASKING:
                self._move(Reason.RECOVERED, now)
        if self.schedule.is_slipping:
            self.is_impatient = True

    # Queries.

    @property
    def has_used_registry(self) -> bool:
        """Whether the pull may have a tally or a measurement that matters to other pulls."""
        return self._tally.trials > 0 or self.workload.has_leases

    def prefers_registry(self, fetch: Fetch) -> bool:
        """Return whether a request must go to the registry, whatever the blob's owner says.

        Nodes that have left the same holder fetch its layers in different orders, so they can still share.
        """
        if self.state is not State.LEFT:
            return False
        return not self.slow_holders or (fetch.has_deal and self.slow_holders.issuperset(fetch.holders))

    def should_time_probe(self, fetch: Fetch) -> bool:
        """Return whether a trial might only compete with a lease holder, or for this slow node's link."""
        return fetch.remaining >= STEP_BYTES and (self._estimate.is_node_slow or not fetch.holders)

    def has_failed(self, source: str) -> bool:
        return source in self._failures

    def waits_for(self, source: str, now: float) -> bool:
        """Return whether to try a failed source again, when the only alternative is the registry."""
        may_have_paused = self._failures.get(source) is Failure.SILENT
        return self.fallback is Fallback.LAST_RESORT or (may_have_paused and self._estimate.can_wait(now))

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
            spent=capped(self._tally.spent),
            lost=capped(self._tally.lost),
            request=self._tally.requests,
            largest=max(self.workload.sizes.values(), default=0),
            ceiling=self._tally.ceiling,
        )

    # Time.

    def _advance(self, now: float, seconds: float, node: Conditions) -> None:
        requests = len(self.workload.reading())
        self.workload.running(max(requests, sum(lease.has_bytes for lease in node.leases)))
        self._holds_leases = len(node.leases) > self._trial_leases
        self._estimate.advance(now, seconds, node)
        self._history.received(self._from_peers / max(TICK_INTERVAL, now - self._started_at))
        self._peers.add(seconds=seconds * requests)
        if requests:
            self._read_for += seconds
        keeps_pace = self.state is State.READING and self.schedule.behind <= 0
        if keeps_pace and self._peers.seconds >= LAP_SECONDS * requests > 0:
            self._peers = Meter()

    def _can_wait(self, now: float) -> bool:
        """Return whether the pull should stay with its peers, although the registry is faster."""
        return self._cause is not Reason.STALLED and self._estimate.can_wait(now)

    def _complaint(self, fallback: Fallback, now: float) -> Reason | None:
        """Return the reason to try the registry, or None if the pull should keep waiting for its peers."""
        if fallback is Fallback.WHEN_LATE:
            return self._estimate.complaint(now)
        patience = LAST_RESORT_PATIENCE if fallback is Fallback.LAST_RESORT else PATIENCE
        return Reason.STALLED if self.schedule.stalled_for >= patience else None

    # Trials.

    @property
    def _trial_leases(self) -> int:
        return 1 if self.trial else 0

    def _would_lose(self, now: float) -> bool:
        """Return whether this pull has lost a trial lately, or the herd's lost trials have cost a whole copy.

        Only a stall then starts another trial.
        """
        return now < self._retry_at or self._turn.lost > sum(self.workload.sizes.values())

    def _choose_trial(self, cause: Reason) -> Fetch | None:
        """Return the smallest request that is large enough to measure a rate, or else the largest."""
        candidates = self.workload.reading()
        if cause is Reason.UNMEASURED:
            spent, share = self._turn.spent, CHEAP_SHARE * sum(self.workload.work().remaining)
            candidates = [
                one for one in candidates if spent + one.size <= CHEAP_BYTES or spent + one.remaining <= share
            ]
        return min(
            candidates,
            key=lambda fetch: (-min(fetch.remaining, STEP_BYTES + LAP_BYTES), fetch.remaining),
            default=None,
        )

    def _is_promising(self, probe_rate: float, cause: Reason, now: float) -> bool:
        if self._cause is Reason.STALLED:
            return True
        known_rate = self._history.expected(self.upstream.registry, now).per_blob
        if cause is Reason.UNMEASURED and probe_rate <= WIN_RATIO * known_rate < math.inf:
            return False  # The probe confirms the only measurement, so there is nothing left to find out.
        # A probe is brief, so all that the peers may have under way counts in their favour.
        return self._beats_peers(probe_rate, sum(one.in_transit for one in self.workload.reading()))

    def _judge_trial(self, now: float) -> None:
        """End the trial once it has won or lost.

        A trial that only measures the registry may win by taking the peers' share of a link. So its pull
        stays with the peers, unless it would be late against that rate in each of containerd's slots.
        """
        if self.trial is None:
            return
        lease, in_transit, holders = self.trial
        # A trial whose next write is too late for a win must not keep the other pulls waiting for a turn.
        winning_rate = max(1.0, WIN_RATIO * self._peers.mean())
        write_seconds = self._estimate.rates(now).latency + STEP_BYTES / winning_rate
        timeout = min(PATIENCE, TRIAL_GRACE + write_seconds)
        is_silent = now >= max(lease.queued_at, lease.written_at) + timeout
        is_over = lease.rates is not None or is_silent or not lease.is_unfinished
        is_measuring = self._cause is Reason.UNMEASURED
        if is_measuring and not is_over:
            return
        if self._beats_peers(self._trial_rate(lease, now), in_transit):
            self._estimate.slot_rate = lease.rate if is_measuring and lease.rates else 0.0
            can_wait = is_measuring and self._estimate.is_measured(now) and self._can_wait(now)
            self._move(Reason.MEASURED if can_wait else Reason.TRIAL_WON, now)
        elif is_over:
            rate = STEP_BYTES / timeout if is_silent else lease.rate
            is_telling = is_measuring and lease.fetch.remaining >= STEP_BYTES and not holders
            self._lose(now, cost=lease.fetch.remaining, ceiling=rate if is_telling else 0.0)
            if lease.rates and holders:
                self._history.cap(now)
            self._move(Reason.TRIAL_LOST, now)

    def _trial_rate(self, lease: Lease, now: float) -> float:
        """Return the rate that a trial promises for the pull's largest remaining blob.

        A small trial at a far registry spends most of its time on the login and on slow start. So once a
        lap is timed, the lap's rate and the registry's usual latency count, if they give a higher rate.
        """
        if lease.rates is None:
            return lease.rate
        size = max(lease.fetch.remaining, *self.workload.work().remaining)
        seconds = self._estimate.rates(now).latency + size / lease.rates.per_blob
        return max(lease.rate, size / seconds)

    def _beats_peers(self, rate: float, in_transit: int) -> bool:
        return rate > WIN_RATIO * self._peers.mean(plus=in_transit)

    def _lose(self, now: float, *, cost: int, ceiling: float) -> None:
        self._tally.lost += cost
        if self._estimate.is_node_slow:  # Its rate says nothing about the registry.
            ceiling = 0.0
        self._estimate.ceiling = max(self._estimate.ceiling, math.ceil(ceiling))
        if not self._holds_leases:  # Otherwise this node's own route may be what delays the herd.
            self._tally.ceiling = max(self._tally.ceiling, math.ceil(ceiling))
        self._estimate.slot_rate = 0.0
        self._back_off(now)

    def _back_off(self, now: float) -> None:
        self._retry_at = now + (RETRY_BACKOFF - 1) * self._read_for

    def _move(self, reason: Reason, now: float) -> None:
        sources, target, _ = TRANSITIONS[reason]
        assert self.state in sources, (self.state, reason)  # noqa: S101
        requests = max(1, len(self.workload.reading()) + self._trial_leases)
        expected = self._estimate.rates(now).for_requests(requests) / requests
        fetch = self.trial.lease.fetch if self.trial else self.wanted
        ended = None if target is State.TRYING else self.trial
        decision = Decision(
            reason,
            self._cause,
            "/".join(self.upstream[:2]),
            fetch.digest if fetch else self.workload.latest,
            peer_rate=self._peers.mean(),
            expected_rate=expected if expected < math.inf else None,
            trial_rate=self._trial_rate(ended.lease, now) if ended else None,
        )
        self.state = target
        self.slow_holders = self.trial.holders if self.trial and reason is Reason.TRIAL_WON else frozenset()
        if self.slow_holders:
            self.schedule.forgive()
        if target is State.ASKING:
            self._tally.requests += 1
        if target is not State.TRYING:
            self.trial = None
        if target not in {State.ASKING, State.PROBING}:
            self.wanted = None
        self._on_decision(self, decision)
