"""A registry's ring owner rations the trials of each repository, so that a late herd does not stampede.

One pull tries at a time. Without a win, the next turn comes after a pause that doubles. A win frees two turns
for the pulls that reading from the winner does not help, as in TCP's slow start.
"""

from __future__ import annotations

import math
from typing import Final

from spegel_gossip.routing.directory.messages import MAX_U64
from spegel_gossip.swarm.messages import MAX_NAMES, REPORT_INTERVAL, PullReport
from spegel_gossip.swarm.schedule import SLACK
from spegel_gossip.util.bounded import BoundedTable

CATCH_UP_INTERVAL: Final = 2 * REPORT_INTERVAL
"""Seconds that the other pulls get to catch up through the first winner."""

MAX_PAUSE: Final = 8 * SLACK


class Turns:
    """The trials of one repository, for as long as any pull of it reports."""

    def __init__(self) -> None:
        self.reported_at = -math.inf
        self.spent = 0
        """The bytes that the trials have cost."""

        self._granted: BoundedTable[tuple[int, int], int] = BoundedTable(MAX_NAMES)
        """The number of turns, by member and pull. A winner has none left."""

        self._free, self._wins = 0, 0
        self._next_at, self._pause = -math.inf, SLACK

    @property
    def triers(self) -> tuple[int, ...]:
        return tuple(member for member, _ in self._granted)

    def receive(self, member: int, report: PullReport, now: float) -> bool:
        """Record a pull's report, and return whether the pull may start a trial."""
        self.reported_at, pull = now, (member, report.id)
        if report.has_won and self._granted.get(pull):
            self._granted[pull], self._free, self._wins = 0, self._free + 2, self._wins + 1
            self._next_at, self._pause = now + CATCH_UP_INTERVAL * (self._wins == 1), SLACK
        if not report.trial_size:
            return False
        if self._granted.get(pull, 0) > report.trials:
            return True  # the response was lost
        if now >= self._next_at + self._pause:  # nobody was waiting, so this is a new delay
            self._free, self._wins, self._pause = 0, 0, SLACK
        if now < self._next_at:
            return False
        self._granted[pull], self._free = report.trials + 1, max(0, self._free - 1)
        self.spent = min(self.spent + report.trial_size, MAX_U64)
        if not self._free:
            self._next_at, self._pause = now + self._pause, min(2 * self._pause, MAX_PAUSE)
        return True
