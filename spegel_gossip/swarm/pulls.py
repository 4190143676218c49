"""Groups containerd's requests into pulls, and connects each pull with its registry's ring owner.

If no owner responds, a node grants the turns for its own pulls.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.bandwidth import Bandwidth
from spegel_gossip.swarm.contention import Contention
from spegel_gossip.swarm.estimate import PATIENCE, Conditions
from spegel_gossip.swarm.history import History
from spegel_gossip.swarm.intake import IntakeMeter
from spegel_gossip.swarm.messages import REPORT_INTERVAL, TICK_INTERVAL, PullReport, Turn
from spegel_gossip.swarm.owner_choice import OwnerChoice
from spegel_gossip.swarm.pacing import Pacer
from spegel_gossip.swarm.pull import LAST_RESORT_PATIENCE, Pull
from spegel_gossip.swarm.schedule import SLACK
from spegel_gossip.swarm.slots import DEFAULT_SLOTS
from spegel_gossip.swarm.state import MAX_BLOBS, Fallback, Fetch, Lease, Upstream
from spegel_gossip.swarm.transitions import Decision, Reason, State
from spegel_gossip.swarm.turns import PullTurns
from spegel_gossip.util.bounded import BoundedTable

QUIET_AFTER: Final = 1.0
"""Seconds without a download after which a pull is probably unpacking, and not between two requests."""

LAGGING_INTERVAL: Final = 2 * TICK_INTERVAL
"""The average seconds between ticks above which the mirror counts as lagging."""

FAILURE_MEMORY: Final = 600.0
"""Seconds for which a failed download is remembered: twice the kubelet's longest wait before a retry."""


class BlobProbe(NamedTuple):
    """A request to probe whether the registry would send a blob."""

    pull: Pull
    digest: Digest
    is_timed: bool = False
    """Whether to time the blob's first `STEP_BYTES` too. Unlike a trial, a probe can be cut short."""


@dataclass(slots=True)
class _Entry:
    pull: Pull
    owner: OwnerChoice
    active_at: float
    has_news: bool = False
    was_probed: bool = False
    shortest_wait: float = math.inf
    """The fewest seconds from a lease to its first write. Manifests skip the CDN, so they do not count."""

    is_in_herd: bool = False
    """Whether an owner has asked for a pause, which shows that very many nodes are pulling."""

    @property
    def awaits_busy_owner(self) -> bool:
        """Whether the pull waits only for first deals, in a large herd.

        Such a pull neither falls behind nor starts a trial, because the whole herd would otherwise switch
        to the registry. `OwnerChoice` bounds the wait.
        """
        fetches = self.pull.workload.fetches
        return self.is_in_herd and bool(fetches) and not any(fetch.has_deal for fetch in fetches)


class Pulls:
    """Tracks this node's pulls, and grants turns for the registries that this node owns on the ring."""

    def __init__(
        self,
        name: str,
        ids: Iterator[int],
        pacer: Pacer,
        contention: Contention,
        history: History,
        *,
        choose_owner: Callable[[PackedKey, float], OwnerChoice],
        was_silent: Callable[[str, float], bool],
        registry_distance: Callable[[str], float],
        send: Callable[[str, PullReport, float], None],
        take_lease: Callable[[Fetch, float], Lease],
        on_decision: Callable[[Decision], None],
    ) -> None:
        self._name, self._ids, self._was_silent = name, ids, was_silent
        self._choose_owner, self._send, self._take_lease = choose_owner, send, take_lease
        self._pacer, self._contention, self._on_decision = pacer, contention, on_decision
        self._registry_distance = registry_distance
        self.history = history
        self.bandwidth = Bandwidth()
        self.active: dict[int, _Entry] = {}
        self.checks: list[BlobProbe] = []
        """The probes that the driver must send. It passes each result to `checked`."""

        self.is_stopping = False
        """Whether the node has left the cluster, so that no owner answers it."""

        self._latest: dict[Upstream, Pull] = {}
        self._failing_until: BoundedTable[tuple[str, str], float] = BoundedTable(MAX_BLOBS)
        self._failed_at: BoundedTable[tuple[str, str], float] = BoundedTable(MAX_BLOBS)
        self._turns: BoundedTable[tuple[str, str], PullTurns] = BoundedTable(MAX_BLOBS)
        self._ingested = 0
        self._intake = IntakeMeter()
        self._ticked_at = -math.inf
        self._lag = 0.0

    @property
    def is_mirror_lagging(self) -> bool:
        return self._lag > 0

    @property
    def slots(self) -> int:
        return max((entry.pull.workload.slots for entry in self.active.values()), default=DEFAULT_SLOTS)

    @property
    def is_full(self) -> bool:
        """Whether requests to the mirror fill all of containerd's download slots."""
        return sum(len(entry.pull.workload.fetches) for entry in self.active.values()) >= self.slots

    def of(self, fetch: Fetch) -> Pull:
        """Return the pull of an open request."""
        return self.active[fetch.pull_id].pull

    def join(self, upstream: Upstream, now: float, *, is_manifest: bool) -> Pull:
        """Return the pull to which a new request belongs. A manifest after other blobs starts a new pull."""
        pull = self._latest.get(upstream)
        if pull is None or (is_manifest and pull.workload.has_blobs):
            if not self.active:
                self._ticked_at, self._lag = now, 0.0
            pull = Pull(
                next(self._ids), upstream, self.history, self.bandwidth, now, on_decision=self._decided
            )
            owner = self._choose_owner(pack_key(Digest.of(upstream.registry.encode())), now)
            self._latest[upstream], self.active[pull.id] = pull, _Entry(pull, owner, -math.inf)
        # An idle pull may have waited for a download slot for as long as the node's other pulls are behind.
        if (idle_for := self._ticked_at - self.active[pull.id].active_at) > 0:
            others = (entry.pull for entry in self.active.values() if entry.active_at >= self._ticked_at)
            pull.schedule.queued(min(idle_for, max([0.0, *(other.schedule.behind for other in others)])))
        self.active[pull.id].active_at = now
        return pull

    def _close(self, pull: Pull) -> None:
        if self._latest.get(pull.upstream) is pull:
            del self._latest[pull.upstream]

    def _decided(self, pull: Pull, decision: Decision) -> None:
        if decision.reason is Reason.REGISTRY_FAILED:
            self._failing_until[pull.upstream[:2]] = self._ticked_at + LAST_RESORT_PATIENCE
        if entry := self.active.get(pull.id):
            entry.has_news = True
        self._on_decision(decision)

    # Bytes.

    def received(self, fetch: Fetch, count: int) -> None:
        """Record bytes from a peer for an open request."""
        self._intake.arrived(count)
        self.of(fetch).received(count)

    def written(self, count: int, now: float) -> None:
        """Record that containerd has written bytes from any source."""
        if rate := self._intake.written(count, now, slots=self.slots):
            self.history.took_in(rate, now)

    # The registry.

    def ingested(self, lease: Lease, offset: int, now: float) -> None:
        """Record that containerd has written a lease's blob up to `offset`, and measure the registry."""
        count = offset - lease.offset
        self._ingested += count
        self._intake.arrived(count)
        self.written(count, now)
        is_first_write = lease.stopwatch is None
        rates = lease.written(offset, now, total=self._ingested)
        if entry := self.active.get(lease.fetch.pull_id):
            registry = entry.pull.upstream.registry
            if is_first_write and not lease.fetch.is_manifest:
                entry.shortest_wait = min(entry.shortest_wait, now - lease.queued_at)
                self.history.responded(registry, entry.shortest_wait, now)
            if rates and registry:
                # The lap's latency is only an estimate, but no response takes less than a round trip.
                latency = min(entry.shortest_wait, max(rates.latency, self._registry_distance(registry)))
                # The readers of a first herd need the rate before they judge this node's link.
                entry.has_news |= not self.history.is_measured(registry, now)
                self.history.measured(registry, rates._replace(latency=latency), now)
            entry.pull.ingested(lease, count, now)

    def lease_failed(self, lease: Lease, now: float) -> None:
        if entry := self.active.get(lease.fetch.pull_id):
            self._close(entry.pull)  # a retry starts afresh
            entry.pull.lease_failed(lease, now)
            if not lease.has_bytes:
                self._failed_at[entry.pull.upstream[:2]] = now

    def has_failed_lately(self, upstream: Upstream, now: float) -> bool:
        """Return whether the registry has failed to begin one of the repository's downloads."""
        return now < self._failed_at.get(upstream[:2], -math.inf) + FAILURE_MEMORY

    def check_last_resort(self, fetch: Fetch) -> None:
        """Find out, once for each pull, whether the registry could replace the sources that have failed."""
        if not (entry := self.active[fetch.pull_id]).was_probed:
            entry.was_probed = True
            self.checks.append(BlobProbe(entry.pull, fetch.digest))

    def checked(self, pull: Pull, now: float, *, is_serving: bool, rate: float = math.inf) -> None:
        """Record whether the registry has served a probe, and at which `rate` if the probe was timed.

        Busy CPUs on this node slow a probe down, so the rate is scaled up to make up for them.
        """
        pull.probed(now, self._take_lease, is_serving=is_serving, rate=rate * self._contention.multiplier)

    # Messages and time.

    def receive(self, report: PullReport, sender: str, now: float) -> Turn:
        """Respond to a pull's report with this node's measurements, and with a turn if one is due."""
        self.history.merge(report.registry, report.measurements, now)
        key = report.registry, report.repository
        turns = self._turns[key] = self._turns.get(key) or PullTurns()
        turn = turns.receive(sender, report, self.history.of(report.registry, now), now)
        return replace(turn, pause_ms=self._pacer.book(now))

    def herd_seen(self) -> None:
        for entry in self.active.values():
            entry.is_in_herd = True

    def answered(self, turn: Turn, sender: str, now: float) -> None:
        if (entry := self.active.get(turn.id)) is None:
            return
        pull = entry.pull
        self.history.merge(pull.upstream.registry, turn.measurements, now)
        owner, was_asking = entry.owner, pull.state is State.ASKING
        if sender != (owner.name or self._name):
            return
        interval = REPORT_INTERVAL / 2 if was_asking else REPORT_INTERVAL
        # The owner would forget the turns and the tally of a pull that pauses.
        may_pause = not (turn.is_granted or pull.has_used_registry)
        owner.answered(now, pause_ms=turn.pause_ms if may_pause else 0, interval=interval)
        pull.answered(replace(turn, is_granted=False) if entry.awaits_busy_owner else turn, now)
        if was_asking and pull.state is State.PROBING and pull.wanted:
            if self.is_mirror_lagging:  # a probe would take a lagging mirror longer than the whole slack
                self.checked(pull, now, is_serving=True)
            else:
                is_timed = pull.should_time_probe(pull.wanted)
                self.checks.append(BlobProbe(pull, pull.wanted.digest, is_timed))

    def are_quiet(self, now: float) -> bool:
        """Return whether no pull has downloaded lately, has news to report, or is being delayed."""
        return not self.is_mirror_lagging and all(
            now >= entry.active_at + QUIET_AFTER and not entry.has_news for entry in self.active.values()
        )

    def rested(self, now: float) -> None:
        """Record that the driver has left out ticks on purpose, so that their time does not count as lag."""
        self._ticked_at = now

    def tick(self, now: float, leases: list[Lease]) -> None:
        """Advance each pull. `leases` lists this node's unfinished leases."""
        seconds, self._ticked_at = now - self._ticked_at, now
        self._lag = min(SLACK, max(-SLACK, self._lag + seconds - LAGGING_INTERVAL))
        entries = {entry.pull: entry for entry in self.active.values()}
        leased = {pull: [lease for lease in leases if lease.fetch.pull_id == pull.id] for pull in entries}
        downloads = {pull: pull.workload.downloads(len(leased[pull])) for pull in entries}
        total = sum(downloads.values())
        self._intake.tick(now, is_downloading=total > 0)
        for pull, entry in entries.items():
            if downloads[pull]:
                entry.active_at = now
            if downloads[pull] or self.is_mirror_lagging or pull.state not in {State.READING, State.LEFT}:
                is_failing = now < self._failing_until.get(pull.upstream[:2], -math.inf)
                share = max(1, downloads[pull]) / max(1, total)
                node = Conditions(
                    leased[pull],
                    share,
                    is_failing,
                    self.is_stopping,
                    self.is_mirror_lagging,
                    self._contention.multiplier,
                    self._registry_distance(pull.upstream.registry),
                )
                pull.tick(now, 0.0 if entry.awaits_busy_owner else seconds, node)
            if pull.state is State.READING:
                entry.owner.progressed(now)
            if now >= entry.active_at + PATIENCE:
                del self.active[pull.id]
                self._close(pull)
            elif entry.has_news or (
                now >= entry.owner.due_at and (downloads[pull] or pull.has_used_registry)
            ):
                self._report(pull, entry, now)

    def _report(self, pull: Pull, entry: _Entry, now: float) -> None:
        """Report a pull to its registry's owner. If no owner responds, this node grants its own turns."""
        while entry.owner.is_silent or self._was_silent(entry.owner.name, now):
            entry.owner.advance()
        entry.owner.sent(now, self._contention.multiplier)
        entry.has_news, report = False, pull.report(now)
        if pull.fallback is Fallback.WHEN_LATE and not self.history.latest(report.registry, now):
            # The owner may be as new as this node, but a holder has used the registry.
            holders = {name for fetch in pull.workload.fetches for name in fetch.holders[:1]}
            for source in holders - {entry.owner.name}:
                self._send(source, PullReport(pull.id, report.registry, report.repository), now)
        self._send(entry.owner.name or self._name, report, now)
