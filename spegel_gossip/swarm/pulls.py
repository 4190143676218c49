"""Groups containerd's requests into pulls, and sends a late pull to the registry.

A late pull asks its registry's ring owner for a turn, and then tries one blob at the registry. If the trial
wins, the pull's other blobs follow, and the cluster reads them from this node.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.history import History, Rates, Stopwatch
from spegel_gossip.swarm.messages import REPORT_INTERVAL, SILENCE_TIMEOUT, TICK_INTERVAL, PullReport, Turn
from spegel_gossip.swarm.owner_choice import OwnerChoice
from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.schedule import FACTOR, SLACK, Pace, Progress, Schedule, Trial
from spegel_gossip.swarm.slots import SLOTS
from spegel_gossip.swarm.state import MAX_BLOBS, Fallback, Fetch, Lease, Pull, Upstream
from spegel_gossip.swarm.turns import Turns
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.bounded import BoundedTable

PATIENCE: Final = 10.0
"""Seconds without progress after which a pull that has no rate to meet is late."""

LAST_RESORT_PATIENCE: Final = 30.0
"""The same for a pull that would probably fail at the registry. containerd waits as long for a response."""

CHEAP_BYTES: Final = 16 << 20
CHEAP_SHARE: Final = 0.1
"""Finding out a registry's rate may cost this share of a pull, or `CHEAP_BYTES` if that is more."""


class Pulls:
    """This node's pulls, and its part as the ring owner of registries."""

    def __init__(
        self,
        name: str,
        ids: Iterator[int],
        *,
        choose_owner: Callable[[PackedKey, float], OwnerChoice],
        send: Callable[[str, PullReport, float], None],
        take_lease: Callable[[Fetch, float], Lease],
    ) -> None:
        self._name, self._ids = name, ids
        self._choose_owner, self._send, self._take_lease = choose_owner, send, take_lease
        self.history = History(name_hash(name))
        self.active: dict[Pull, None] = {}
        self.checks: list[tuple[Pull, Digest]] = []
        """The blobs whose registry the driver must probe. It passes each result to `checked`."""

        self.is_stopping = False
        """Whether the node has left the cluster, so that no owner answers it."""

        self._latest: dict[Upstream, Pull] = {}
        self._failing_until: BoundedTable[tuple[str, str], float] = BoundedTable(MAX_BLOBS)
        self._turns: BoundedTable[tuple[str, str], Turns] = BoundedTable(MAX_BLOBS)
        self._ingested = 0
        self._ticked_at = -math.inf

    def join(self, upstream: Upstream, now: float, *, is_manifest: bool) -> Pull:
        """Return the pull to which a new request belongs. A manifest after other blobs starts a new one."""
        pull = self._latest.get(upstream)
        if pull is None or (is_manifest and pull.has_blobs):
            if not self.active:
                self._ticked_at = now
            owner = self._choose_owner(pack_key(Digest.of(upstream.registry.encode())), now)
            # It may have waited for a download slot for as long as the node's other pulls are behind.
            others = (other.schedule.behind for other in self.active if other.active_at >= self._ticked_at)
            schedule = Schedule(min(SLACK, max(others, default=0.0)))
            pull = Pull(upstream, next(self._ids), owner, now, now, upstream.fallback, schedule)
            self._latest[upstream], self.active[pull] = pull, None
        pull.has_blobs |= not is_manifest
        pull.active_at = now
        return pull

    def _close(self, pull: Pull) -> None:
        if self._latest.get(pull.upstream) is pull:
            del self._latest[pull.upstream]

    def fallback_of(self, pull: Pull, now: float) -> Fallback:
        is_failing = now < self._failing_until.get(pull.upstream[:2], -math.inf)
        return Fallback.LAST_RESORT if is_failing else pull.fallback

    # Leases.

    def ingested(self, lease: Lease, offset: int, now: float) -> None:
        """Record that containerd has written a lease's blob up to `offset`, and measure the registry."""
        pull, count = lease.fetch.pull, offset - lease.offset
        pull.received, self._ingested = pull.received + count, self._ingested + count
        pull.completed += offset >= lease.fetch.size
        if lease.stopwatch is None:
            lease.stopwatch = Stopwatch(now, now - lease.started_at, offset, self._ingested)
        elif pull.upstream.registry and (
            rates := lease.stopwatch.rates(now, offset=offset, total=self._ingested)
        ):
            pull.rates[lease.fetch.digest] = rates
            self.history.measured(pull.upstream.registry, Rates.best_of(pull.rates.values()), now)
            pull.owner.due_at = min(pull.owner.due_at, pull.asked_at + REPORT_INTERVAL)
        lease.offset, lease.written_at = offset, now

    def lease_ended(self, lease: Lease, now: float, *, is_done: bool) -> None:
        pull = lease.fetch.pull
        if not is_done:
            self._close(pull)  # containerd has failed it, and a retry starts afresh
        if pull.trial is None or pull.trial[1].fetch.digest != lease.fetch.digest:
            return
        self._judge_trial(pull, now)
        if not lease.has_bytes and lease.is_announced:
            self._failing_until[pull.upstream[:2]] = now + LAST_RESORT_PATIENCE
        elif not pull.has_left and lease.fetch.digest in pull.rates:
            self.history.trial_lost(now)

    # Messages.

    def receive(self, report: PullReport, sender: str, now: float) -> Turn:
        """Answer a pull's report. Any member shares its history, but only the owner is asked for a turn."""
        self.history.merge(report.registry, report.measurements, now)
        key = report.registry, report.repository
        turns = self._turns.get(key)
        if turns is None or now >= turns.reported_at + SILENCE_TIMEOUT:
            turns = Turns()
        self._turns[key] = turns
        is_granted = turns.receive(name_hash(sender), report, now)
        return Turn(report.id, self.history.of(report.registry, now), is_granted, turns.triers, turns.spent)

    def answered(self, turn: Turn, sender: str, now: float) -> None:
        if (pull := next((pull for pull in self.active if pull.id == turn.id), None)) is None:
            return
        self.history.merge(pull.upstream.registry, turn.measurements, now)
        if sender == (pull.owner.name or self._name):
            pull.turn = turn
            pull.owner.answered(now, interval=REPORT_INTERVAL / 2 if pull.wanted else REPORT_INTERVAL)
            if turn.is_granted and pull.wanted is not None:
                self.check(pull.wanted)

    def check(self, fetch: Fetch) -> None:
        """Have the registry probed before a request goes there, because containerd cannot return."""
        if not fetch.pull.is_checking:
            fetch.pull.is_checking = True
            self.checks.append((fetch.pull, fetch.digest))

    def checked(self, pull: Pull, now: float, *, is_serving: bool) -> None:
        if pull.fallback is Fallback.LAST_RESORT:
            if is_serving:
                pull.fallback, pull.is_checking = Fallback.WHEN_STALLED, False
            return
        pull.is_checking = False
        if not is_serving:
            self._failing_until[pull.upstream[:2]] = now + LAST_RESORT_PATIENCE
        elif (fetch := pull.wanted) is not None and fetch in pull.fetches and fetch.ending is None:
            schedule, pull.wanted, pull.trials = pull.schedule, None, pull.trials + 1
            compared_from = schedule.delay_began if schedule.is_late else Progress()
            trial = Trial(schedule.progress, compared_from, pull.in_transit)
            pull.trial = trial, self._take_lease(fetch, now)

    # Time.

    def tick(self, now: float, leases: list[Lease]) -> None:
        """Advance each pull's schedule. `leases` are this node's unfinished ones."""
        seconds, self._ticked_at = now - self._ticked_at, now
        leased = Counter(lease.fetch.pull for lease in leases)
        requests = {
            pull: max(len(pull.fetches), min(SLOTS, len(pull.fetches) + leased[pull])) for pull in self.active
        }
        for pull, count in requests.items():
            if count or pull.received:
                pull.active_at = now
                self._advance(pull, now, seconds, count or 1, sum(requests.values()) or 1)
                self._review(pull, now)
            elif now >= pull.active_at + PATIENCE:
                del self.active[pull]
                self._close(pull)
            elif pull.owner.due_at <= min(now, pull.active_at + SILENCE_TIMEOUT) and pull.rates:
                self._report(pull, now)

    def _advance(self, pull: Pull, now: float, seconds: float, requests: int, all_requests: int) -> None:
        fallback, schedule = self.fallback_of(pull, now), pull.schedule
        triers, within = () if pull.turn is None else pull.turn.triers, now - pull.started_at
        rates = self.history.expected(pull.upstream.registry, now, triers=triers, within=within)
        waited = min(seconds, now - pull.started_at) if pull.fetches else 0.0
        pull.silent_for = 0.0 if pull.received else pull.silent_for + waited
        # One slow node's rate must not excuse a stall.
        is_stalled = pull.silent_for >= PATIENCE and not self.history.is_measured(pull.upstream.registry, now)
        if rates is None or is_stalled or fallback is not Fallback.WHEN_LATE:
            pace = Pace.of_any_progress(
                LAST_RESORT_PATIENCE if fallback is Fallback.LAST_RESORT else PATIENCE
            )
        else:
            rate = requests * min(rates.per_blob, rates.total / all_requests)
            size, latency = sum(pull.sizes.values()), min(rates.latency, PATIENCE)
            pull.has_queued |= schedule.is_slipping and {fetch.is_queued for fetch in pull.fetches} == {True}
            in_transit = size if pull.has_queued else pull.in_transit
            pace = Pace(rate, latency / requests, SLACK + latency, in_transit, size)
        schedule.advance(pace, seconds=waited, received=pull.received, blobs=pull.completed)
        pull.received = pull.completed = 0
        pull.lag = max(-SLACK, pull.lag + (waited and waited - FACTOR * TICK_INTERVAL))
        if within >= REPORT_INTERVAL:
            self.history.received(schedule.progress.received / within, now)

    def _review(self, pull: Pull, now: float) -> None:
        self._judge_trial(pull, now)
        was_wanted = pull.wanted
        pull.wanted = was_wanted if pull.is_checking else self._trial_for(pull, now)
        is_alone = pull.lag > 0 or self.is_stopping
        is_last_resort = self.fallback_of(pull, now) is Fallback.LAST_RESORT
        if (is_alone and self._is_slow(pull, now)) or (is_last_resort and pull.schedule.is_late):
            pull.has_left, pull.wanted = True, None
        pull.is_impatient |= pull.schedule.is_slipping or pull.silent_for >= SLACK / 2 or bool(pull.wanted)
        if now >= pull.owner.due_at or (pull.wanted and not was_wanted):
            self._report(pull, now)

    def _is_slow(self, pull: Pull, now: float) -> bool:
        """Return whether a pull is late or in doubt."""
        return pull.schedule.is_late or (
            self.fallback_of(pull, now) is Fallback.WHEN_LATE
            and pull.schedule.exceeds_bound(sum(fetch.remaining for fetch in pull.fetches))
            and not self.history.is_measured(pull.upstream.registry, now)
        )

    def _trial_for(self, pull: Pull, now: float) -> Fetch | None:
        """Return the smallest request that can measure a rate, or else the largest, if a trial is due."""
        if (
            pull.has_left
            or (pull.trial is not None and pull.trial[1].is_waiting)
            or not self._is_slow(pull, now)
        ):
            return None
        budget = max(CHEAP_BYTES, CHEAP_SHARE * sum(pull.sizes.values())) - (
            pull.turn.spent if pull.turn else 0
        )
        return min(
            (
                fetch
                for fetch in pull.fetches
                if fetch.ending is None and fetch.remaining
                if pull.schedule.is_late or fetch.remaining <= budget
            ),
            key=lambda fetch: (-min(fetch.remaining, SLOTS * STEP_BYTES), fetch.remaining),
            default=None,
        )

    def _judge_trial(self, pull: Pull, now: float) -> None:
        if pull.trial is not None and pull.trial[1].stopwatch is not None and not pull.has_left:
            trial, lease = pull.trial
            progress = Progress(lease.written_at - lease.started_at, lease.offset - lease.fetch.offset)
            if trial.wins(progress, pull.schedule):
                pull.has_left, pull.wanted = True, None
                self._report(pull, now)

    def _report(self, pull: Pull, now: float) -> None:
        """Report to the owner. If no owner responds, this node rations itself."""
        registry, repository, _ = pull.upstream
        if pull.owner.is_silent:
            pull.owner.advance()
        pull.owner.sent(now)
        pull.asked_at, known = now, self.history.of(registry, now)
        if pull.fallback is Fallback.WHEN_LATE and not known:
            # The owner may be as new as this node, but a holder has used the registry.
            for source in {source for fetch in pull.fetches for source in fetch.holders[:1]}:
                self._send(source, PullReport(pull.id, registry, repository), now)
        size = 0 if pull.wanted is None else pull.wanted.remaining
        report = PullReport(pull.id, registry, repository, known, size, pull.trials, pull.has_left)
        self._send(pull.owner.name or self._name, report, now)
