"""A registry's ring owner rations the trials of each repository, so that a late herd does not stampede.

One pull tries at a time, until its verdict. Each win allows one more at a time, as in TCP's slow start. The
state comes from the pulls' reports and expires without them, so any owner can take over.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from spegel_gossip.routing.directory.messages import MAX_U64
from spegel_gossip.swarm.messages import (
    SILENCE_TIMEOUT,
    Measurements,
    PullReport,
    Sample,
    Turn,
)
from spegel_gossip.swarm.schedule import CATCH_UP_INTERVAL, FACTOR
from spegel_gossip.util.bounded import BoundedTable

MAX_PULLS: Final = 128
"""Maximum number of pulls with a turn or a lease that are remembered per repository."""


@dataclass(slots=True)
class _Entry:
    report: PullReport
    reported_at: float
    turns: int = 0
    """The number of the latest trial that was granted."""

    @property
    def has_turn(self) -> bool:
        return self.report.is_trying or (self.report.trial_size > 0 and self.turns > self.report.trials)


class Turns:
    def __init__(self) -> None:
        self._pulls: BoundedTable[tuple[str, int], _Entry] = BoundedTable(MAX_PULLS)
        self._next_at = self._began_at = -math.inf

    def receive(self, member: str, report: PullReport, known: Measurements, now: float) -> Turn:
        """Record a pull's report, and return the response."""
        for key in [key for key, one in self._pulls.items() if now >= one.reported_at + SILENCE_TIMEOUT]:
            del self._pulls[key]
        entries = self._pulls.values()
        entry = self._pulls.get((member, report.id)) or _Entry(report, now)
        had_turn, wins = entry.has_turn, sum(one.report.has_won for one in entries)
        entry.report, entry.reported_at = report, now
        if not entry.has_turn:
            if had_turn and report.trials >= entry.turns and not wins:
                self._next_at = now + CATCH_UP_INTERVAL
            entry.turns = report.trials
            if report.trial_size and now >= self._next_at and sum(one.has_turn for one in entries) <= wins:
                self._began_at = self._began_at if any(one.turns for one in entries) else now
                entry.turns += 1
        if entry.turns or report.sample:
            self._pulls[member, report.id] = entry
        lost = min(sum(one.report.lost for one in entries), MAX_U64)
        spent = min(sum(one.report.spent for one in entries), MAX_U64)
        sample = self._best_sample(known) if spent else None
        return Turn(report.id, known, entry.turns > report.trials, (), spent, lost, sample, report.request)

    def _best_sample(self, known: Measurements) -> Sample | None:
        """Return the best that the registry has given since the trials began, if two nodes can tell.

        Blobs that share a link have low rates, so rates count only once a trial has been lost. A trial
        without a byte has no rate, but confirms that of a node which is known to be fast.
        """
        samples = {
            member: sample
            for (member, _), one in self._pulls.items()
            if (sample := one.report.sample) and one.reported_at - sample.age_ms / 1000 >= self._began_at
        }
        losers = {member for (member, _), one in self._pulls.items() if one.report.lost}
        timed = sorted((one for one in samples.values() if one.blob_rate and losers), key=_capacity)
        best_rate = max((one.rate for one in known), default=math.inf)
        if len(timed) == 1 and losers - samples.keys() and FACTOR * timed[0].capacity >= best_rate:
            return timed[0]
        if len(samples) < 2:
            return None
        latency_ms = min(one.latency_ms for one in samples.values())
        age_ms = min(one.age_ms for one in samples.values())
        if len(timed) < 2:
            return Sample(0, latency_ms, age_ms)
        return Sample(max(one.blob_rate for one in timed), latency_ms, age_ms, timed[-2].capacity)


def _capacity(sample: Sample) -> float:
    return sample.capacity or math.inf
