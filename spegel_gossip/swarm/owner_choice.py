"""Chooses which of a key's ring owners to report to, and when."""

import math
from collections.abc import Callable, Sequence
from typing import Final

from spegel_gossip.swarm.messages import MAX_PAUSE, REPORT_INTERVAL
from spegel_gossip.util.backoff import backoff

RESEND_INTERVAL: Final = 0.15
"""Seconds between reports while an urgent report is unanswered: the first, or news of a failed source."""

MAX_UNANSWERED: Final = 4
"""How many reports in a row an owner may leave unanswered.

Counting reports instead of seconds keeps a pause of this process from looking like a failed owner.
"""

FIRST_POLL: Final = 0.1
"""Seconds from the first deal to the next report. The interval doubles, because a herd forms at its start."""

MAX_IDLE_PAUSE: Final = REPORT_INTERVAL + MAX_UNANSWERED * (REPORT_INTERVAL - RESEND_INTERVAL)
"""The longest pause of a node that is getting nothing, and so may depend on its owner.

Its next report is urgent, so it notices a dead owner as early as it would without a pause.
"""


class OwnerChoice:
    """Asks a key's owners one after another, because two owners at once could grant two leases.

    Every owner declines, except the one that is in charge of the key. If all of them decline or stay silent,
    the first on the ring that responded is asked again and must decide.
    """

    def __init__(
        self, owners: Sequence[str], *, is_neighbour: Callable[[str], bool] = lambda _: True
    ) -> None:
        """Owners at this node's site are asked first, because they can tell which holders are there too."""
        self.owners = owners
        self._untried = sorted(owners, key=lambda name: not is_neighbour(name))
        self._declined: list[str] = []
        self._silent: dict[str, int] = {}
        self.name = ""
        """The owner being asked. Empty once none is left."""

        self.must_decide = False
        self.advance()

    def advance(self, *, has_declined: bool = False) -> None:
        """Move on to the next owner."""
        if has_declined and not self.must_decide:
            self._declined = [name for name in self.owners if name in {*self._declined, self.name}]
        self.must_decide = not self._untried
        remaining = self._untried or self._declined
        self.name = remaining.pop(0) if remaining else ""
        self.due_at = self.paused_until = -math.inf
        self._resend_interval = RESEND_INTERVAL
        self._unanswered = self._deals = 0

    def leave_silent(self, report_id: int) -> None:
        """Move on from an owner that has not answered the report with this id."""
        self._silent[self.name] = report_id
        self.advance()

    def take_back(self, name: str, report_id: int) -> bool:
        """Return to an owner whose late deal shows that it was only busy, unless another has dealt since."""
        if self._deals or self._silent.get(name) != report_id:
            return False
        del self._silent[name]
        self._untried[:0] = filter(None, [name, self.name])
        self.advance()
        return True

    @property
    def is_silent(self) -> bool:
        return self._unanswered >= MAX_UNANSWERED

    def hurry(self) -> None:
        """Go back to frequent reports, because the owner has just failed as a source and may be dead."""
        self._deals, self._resend_interval = 0, RESEND_INTERVAL

    def progressed(self, now: float) -> None:
        """Record that the node is doing well without the owner, so that it can keep the owner's pause."""
        if not self._unanswered and self.due_at < self.paused_until:
            self.due_at = min(self.paused_until, now + MAX_IDLE_PAUSE)

    def sent(self, now: float, multiplier: float = 1.0) -> None:
        """Record a report. `multiplier` stretches the timeout on a busy node. See `contention`."""
        self._unanswered += 1
        self.due_at = now + self._resend_interval * multiplier

    def answered(self, now: float, *, pause_ms: int, interval: float | None = None) -> None:
        pause = min(pause_ms / 1000, MAX_PAUSE)
        interval = interval or backoff(self._deals, first=FIRST_POLL, longest=REPORT_INTERVAL)
        wait = max(interval, min(pause, MAX_IDLE_PAUSE))
        self.due_at, self.paused_until = now + wait, now + pause
        self._resend_interval = REPORT_INTERVAL - max(0.0, wait - REPORT_INTERVAL) / MAX_UNANSWERED
        self._unanswered, self._deals = 0, self._deals + 1
