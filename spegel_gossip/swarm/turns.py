"""Limits how many late pulls try the registry at once, so that a late herd does not overload it.

A *trial* downloads one blob from the registry, to see whether that is faster than the peers. It needs a
*turn*, which the registry's ring owner grants for each repository. At first, one trial runs at a time. Each
trial that the registry wins allows one more, as in TCP's slow start. The owner's state comes from the pulls'
reports and expires without them, so any owner can take over.
"""

import math
from dataclasses import dataclass
from typing import Final

from spegel_gossip.interfaces.messages import capped
from spegel_gossip.swarm.messages import SILENCE_TIMEOUT, Measurements, PullReport, Turn
from spegel_gossip.swarm.schedule import CATCH_UP_INTERVAL
from spegel_gossip.util.bounded import BoundedTable

MAX_TURNS: Final = 128
"""Pulls with a turn that are remembered per repository. At the limit, the oldest is forgotten."""


@dataclass(slots=True)
class _Entry:
    report: PullReport
    reported_at: float
    turns: int = 0
    """The number of the latest trial that was granted."""

    @property
    def has_turn(self) -> bool:
        return self.report.is_trying or (self.report.trial_size > 0 and self.turns > self.report.trials)


class PullTurns:
    def __init__(self) -> None:
        self._pulls: BoundedTable[tuple[str, int], _Entry] = BoundedTable(MAX_TURNS)
        self._next_at = -math.inf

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
                entry.turns += 1
        if entry.turns:
            self._pulls[member, report.id] = entry
        herd = [one.report for one in entries if one.report.largest == report.largest]
        return Turn(
            report.id,
            known,
            is_granted=entry.turns > report.trials,
            spent=capped(sum(one.report.spent for one in entries)),
            lost=capped(sum(one.lost for one in herd)),
            request=report.request,
            ceiling=max((one.ceiling for one in herd), default=0),
        )
