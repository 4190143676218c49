"""One pull's state machine: it stays with its peers while it can afford to, and then tries the registry.

Only a pull's own methods change its fields, and only `_move` changes its state.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.history import LAP_BYTES, LAP_SECONDS, History
from spegel_gossip.swarm.messages import PullReport, Sample, Turn
from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.schedule import FACTOR, SLACK, Rates, Schedule, Work
from spegel_gossip.swarm.slots import DEFAULT_SLOTS
from spegel_gossip.swarm.state import MAX_BLOBS, Ending, Failure, Fallback, Fetch, Lease, Upstream
from spegel_gossip.swarm.transitions import TRANSITIONS, Decision, Reason, State
from spegel_gossip.util.bounded import BoundedTable

PATIENCE: Final = 10.0
"""Seconds without progress after which a trial is lost, and a pull without a deadline is stalled."""

MAX_PATIENCE: Final = 20.0
"""The same for a pull with a deadline, however distant. containerd waits only 30 s for a response."""

LAST_RESORT_PATIENCE: Final = 30.0
"""The same for a pull that would probably fail at the registry."""

CHEAP_BYTES: Final = 16 << 20
CHEAP_SHARE: Final = 0.1
"""Finding out a registry's rate may cost this share of a pull, or `CHEAP_BYTES` if that is more."""


class Conditions(NamedTuple):
    """What a pull must know of the rest of its node."""

    leases: list[Lease]
    """The pull's unfinished leases."""

    share: float
    """The pull's share of the node's downloads."""

    is_full: bool
    """Whether requests to the mirror fill all of containerd's download slots."""

    is_registry_failing: bool
    is_stopping: bool
    is_starved: bool


class Trial(NamedTuple):
    lease: Lease
    work: Work
    """The pull's blobs when the trial began."""

    had_holder: bool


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
        upstream: Upstream,
        history: History,
        now: float,
        *,
        waited: float,
        on_decision: Callable[[Pull, Decision], None],
    ) -> None:
        self.upstream, self._history, self._on_decision = upstream, history, on_decision
        self.state, self._cause = State.READING, Reason.LATE
        self.fallback = upstream.fallback
        self.schedule = Schedule(waited)
        self.fetches: dict[Fetch, None] = {}
        """The open requests."""

        self.slots = DEFAULT_SLOTS
        """The most downloads that containerd has run at once."""

        self.is_impatient = False
        """Whether the pull has been slow, and so no longer relies on one source for a blob."""

        self.wanted: Fetch | None = None
        """The request for which the pull wants a trial."""

        self.trial: Trial | None = None
        self._started_at, self._capacity = now, round(history.capacity)
        self._blobs: BoundedTable[Digest, tuple[int, Fetch]] = BoundedTable(MAX_BLOBS)
        """The bytes that the pull needed of each blob, and its latest request."""

        self._peers = Meter()
        """The bytes per second and request since the pull last kept pace."""

        self._trial_rate = 0.0
        """The rate of a trial that beat the peers, and that every slot may get."""

        self._share = Meter()
        self._failures: dict[str, Failure] = {}
        self._requests = self._trials = self._spent = self._lost = 0
        self._sample: tuple[float, Sample] | None = None
        self._turn = Turn(0, (), is_granted=False)

    # Events.

    def opened(self, fetch: Fetch, now: float) -> None:
        is_large = self.state is State.LEFT and fetch.remaining > sum(self._work().sizes)
        size, _ = self._blobs.get(fetch.digest, (fetch.remaining, fetch))
        self.fetches[fetch], self._blobs[fetch.digest] = None, (size, fetch)
        if is_large and self._spare(now) >= SLACK:
            self._move(Reason.LARGE_BLOB, now)

    def closed(self, fetch: Fetch) -> None:
        del self.fetches[fetch]
        self.schedule.record(completed=not fetch.remaining)

    def received(self, count: int) -> None:
        """Record bytes from a peer."""
        self.schedule.record(received=count)
        self._peers.add(count)

    def source_failed(self, source: str, failure: Failure) -> None:
        self._failures[source] = failure

    def ingested(self, lease: Lease, count: int, now: float) -> None:
        """Record bytes from the registry."""
        self.schedule.record(received=count, completed=not lease.is_unfinished)
        if rates := lease.rates:
            self._sample = now, Sample(math.ceil(rates.per_blob), round(rates.latency * 1000))
        elif not lease.is_unfinished:
            rate = self._sample[1].blob_rate if self._sample else 0
            latency = max(0.0, now - lease.started_at - lease.fetch.remaining / (rate or math.inf))
            self._sample = now, Sample(rate, round(latency * 1000))
        self._judge_trial(now)

    def lease_failed(self, lease: Lease, now: float) -> None:
        if self.trial and self.trial.lease is lease and lease.is_announced and not lease.has_bytes:
            self._move(Reason.REGISTRY_FAILED, now)

    def answered(self, turn: Turn, now: float) -> None:
        if turn.spent and not (self._turn.spent or self._spent):  # the first trial's node may help
            self.schedule.forgive()
            self._peers = Meter()
        self._turn = turn
        if turn.is_granted and self.state is State.ASKING and turn.request in {0, self._requests}:
            self._move(Reason.TURN_GRANTED, now)

    def probed(self, now: float, take_lease: Callable[[Fetch, float], Lease], *, is_serving: bool) -> None:
        if self.fallback is Fallback.LAST_RESORT and is_serving:
            self.fallback = Fallback.WHEN_STALLED
        if self.state is not State.PROBING:
            return
        if not is_serving:
            self._move(Reason.REGISTRY_FAILED, now)
        elif (cause := self._complaint(self.fallback, now)) and (fetch := self._choose_trial(cause)):
            work = self._work()
            self.trial = Trial(take_lease(fetch, now), work, had_holder=bool(fetch.holders))
            self._trials, self._spent = self._trials + 1, self._spent + fetch.remaining
            self._move(Reason.TRIAL_STARTED, now)
        else:
            self._move(Reason.RECOVERED, now)

    def tick(self, now: float, seconds: float, node: Conditions) -> None:
        self._judge_trial(now)
        self._advance(now, min(seconds, now - self._started_at), node)
        if self.state is State.LEFT:
            return
        fallback = Fallback.LAST_RESORT if node.is_registry_failing else self.fallback
        cause = self._complaint(fallback, now) if self.fetches else None
        if cause and (node.is_stopping or fallback is Fallback.LAST_RESORT):
            self._cause = cause
            self._move(Reason.STOPPING if node.is_stopping else Reason.LAST_RESORT, now)
        elif self.state in {State.READING, State.ASKING}:
            is_futile = cause is not Reason.STALLED and self._has_slow_leases(node)
            self.wanted = None if cause is None or is_futile else self._choose_trial(cause)
            self._cause = cause or self._cause
            if bool(self.wanted) != (self.state is State.ASKING):
                self._move(self._cause if self.wanted else Reason.RECOVERED, now)
        self.is_impatient |= self.schedule.is_slipping or self.state is State.ASKING

    # Queries.

    @property
    def has_blobs(self) -> bool:
        """Whether the pull is past its manifests."""
        return not all(fetch.is_manifest for _, fetch in self._blobs.values())

    @property
    def has_sample(self) -> bool:
        """Whether the pull has used the registry, so that its reports matter to other pulls."""
        return self._sample is not None

    @property
    def is_urgent(self) -> bool:
        """Whether it is worth sending more requests to the registry, so that the trial gets a slot."""
        is_cheap = sum(self._work().sizes) <= CHEAP_BYTES
        return self._cause is not Reason.UNMEASURED or self.schedule.is_slipping or is_cheap

    def has_failed(self, source: str) -> bool:
        return source in self._failures

    def waits_for(self, source: str, now: float) -> bool:
        """Return whether to try a failed source again, when the only alternative is the registry."""
        may_have_paused = self._failures.get(source) is Failure.SILENT
        return self.fallback is Fallback.LAST_RESORT or (may_have_paused and self._spare(now) >= SLACK)

    def report(self, report_id: int, now: float) -> PullReport:
        registry, repository, _ = self.upstream
        return PullReport(
            report_id,
            registry,
            repository,
            self._history.of(registry, now),
            trial_size=max(1, self.wanted.remaining) if self.wanted else 0,
            trials=self._trials,
            has_won=self.state is State.LEFT,
            is_trying=self.state is State.TRYING,
            spent=self._spent,
            lost=self._lost,
            sample=self._own_sample(now),
            request=self._requests,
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
        if reading and self._peers.seconds >= LAP_SECONDS * len(reading):
            self._history.received(self._peers.mean() * len(reading))
            if self.state is State.READING and self.schedule.behind <= 0:
                self._peers = Meter()

    def _reading(self) -> list[Fetch]:
        return [fetch for fetch in self.fetches if fetch.ending is None and fetch.remaining]

    def _work(self) -> Work:
        blobs = list(self._blobs.values())
        # Manifests and the config come one by one, and the layers a slot each.
        serial = min(len(blobs), 1 + sum(fetch.is_manifest for _, fetch in blobs))
        return Work(
            sizes=[size for size, _ in blobs],
            remaining=[fetch.remaining for _, fetch in blobs if fetch.ending is not Ending.REGISTRY],
            in_transit=sum(fetch.in_transit for fetch in self._reading()),
            round_trips=serial + math.ceil((len(blobs) - serial) / self.slots),
            slots=self.slots,
        )

    def _expected(self, now: float) -> Rates:
        """Return the registry's best rates, or its current ones once a trial has been lost."""
        total, per_blob, latency = self._history.expected(self.upstream.registry, now)
        total = max(total, 0.0 if self._lost else self._trial_rate * self.slots)
        if sample := self._current_sample(now):
            per_blob, latency = sample.blob_rate or per_blob, sample.latency_ms / 1000
        return Rates(total * (self._share.mean() or 1.0), per_blob, min(latency, PATIENCE))

    def _own_sample(self, now: float) -> Sample | None:
        sampled_at, sample = self._sample or (now, None)
        return sample and replace(sample, age_ms=round((now - sampled_at) * 1000), capacity=self._capacity)

    def _current_sample(self, now: float) -> Sample | None:
        """Return what the registry has lately given this pull or others.

        A sample expires when the pull's age has doubled, so that trials repeat with exponential backoff.
        """
        for sample in filter(None, (self._own_sample(now) if self._lost else None, self._turn.sample)):
            is_from_slower_nodes = 0 < FACTOR * sample.capacity < self._capacity
            if FACTOR * sample.age_ms / 1000 <= now - self._started_at and not is_from_slower_nodes:
                return sample
        return None

    def _spare(self, now: float) -> float:
        is_total_known = self._trial_rate > 0 or self._history.is_total_known(self.upstream.registry, now)
        return self.schedule.spare(self._work(), self._expected(now), is_total_known=is_total_known)

    def _complaint(self, fallback: Fallback, now: float) -> Reason | None:
        """Return why the pull should not just go on waiting for its peers."""
        schedule, is_measured = self.schedule, self._history.is_measured(self.upstream.registry, now)
        if is_measured and not schedule.is_slipping:
            return None
        work, rates = self._work(), self._expected(now)
        slowest_write = FACTOR * work.in_transit / rates.total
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
        latency = rates.latency if self._turn.sample or self._lost else 0.0
        return Reason.UNMEASURED if not is_measured and schedule.may_be_late(work, latency) else None

    # Trials.

    def _has_slow_leases(self, node: Conditions) -> bool:
        """Return whether the pull's own downloads from the registry show that a trial would lose."""
        if not node.leases or node.is_full:
            return False
        return all(lease.rate <= FACTOR * self._peers.mean() for lease in node.leases)

    def _choose_trial(self, cause: Reason) -> Fetch | None:
        """Return the smallest request that can measure a rate, or else the largest, within the ration."""
        work, candidates = self._work(), self._reading()
        size = sum(work.sizes)
        if cause is Reason.LATE and self._turn.lost >= max(size, CHEAP_BYTES):
            return None
        if cause is Reason.UNMEASURED:
            budget = max(CHEAP_BYTES, CHEAP_SHARE * size) - self._turn.spent
            # The end of any blob is cheap, but late in a pull it can gain nothing.
            is_early = FACTOR * sum(work.remaining) > size
            candidates = [one for one in candidates if (one.remaining if is_early else one.size) <= budget]
        return min(
            candidates,
            key=lambda fetch: (-min(fetch.remaining, STEP_BYTES + LAP_BYTES), fetch.remaining),
            default=None,
        )

    def _judge_trial(self, now: float) -> None:
        if self.trial is None:
            return
        lease, before, had_holder = self.trial
        is_silent = now >= max(lease.started_at, lease.written_at) + PATIENCE
        is_over = lease.rates is not None or is_silent or not lease.is_unfinished
        is_measuring = self._cause is Reason.UNMEASURED
        if is_measuring and not is_over:
            return
        if lease.rate > FACTOR * self._peers.mean(plus=before.in_transit):
            self._trial_rate = lease.rate if is_measuring and lease.rates else 0.0
            has_grown = sum(self._work().sizes) > FACTOR * sum(before.sizes)
            can_wait = (self._trial_rate or has_grown) and self._spare(now) >= SLACK
            self._move(Reason.MEASURED if can_wait else Reason.TRIAL_WON, now)
        elif is_over:
            self._lost += lease.fetch.remaining
            if lease.rates and had_holder:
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
            fetch.digest if fetch else next(reversed(self._blobs)),
            peer_rate=self._peers.mean(),
            expected_rate=expected if expected < math.inf else None,
            trial_rate=self.trial.lease.rate if self.trial and target is not State.TRYING else None,
        )
        self.state = target
        self._requests += target is State.ASKING
        self.trial = self.trial if target is State.TRYING else None
        self.wanted = self.wanted if target in {State.ASKING, State.PROBING} else None
        self._on_decision(self, decision)
