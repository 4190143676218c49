"""Chooses which of a key's ring owners to report to, and when."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from spegel_gossip.swarm.messages import REPORT_INTERVAL
from spegel_gossip.util.backoff import backoff

RESEND_INTERVAL: Final = 0.15
"""Seconds between reports while an urgent one is unanswered: the first, or one of a failed source."""

MAX_UNANSWERED: Final = 4
"""How many reports in a row an owner may leave unanswered.

Counting reports instead of seconds keeps a pause of this process from looking like a failed owner.
"""

FIRST_POLL: Final = 0.1
"""Seconds from the first deal to the next report. The interval doubles, because a herd forms at its start."""


class OwnerChoice:
    """Asks a key's owners one after another, because two owners at once could grant two leases.

    Every owner declines, except the one that is in charge of the key. If all of them decline or stay silent,
    the first that responded is asked again and must decide.
    """

    def __init__(self, owners: Sequence[str]) -> None:
        self._untried = list(owners)
        self._declined: list[str] = []
        self.name = ""
        """The owner being asked. Empty once none is left."""

        self.must_decide = False
        self.advance()

    def advance(self, *, has_declined: bool = False) -> None:
        """Move on to the next owner."""
        if has_declined and not self.must_decide:
            self._declined.append(self.name)
        self.must_decide = not self._untried
        remaining = self._untried or self._declined
        self.name = remaining.pop(0) if remaining else ""
        self.due_at = -math.inf
        self._unanswered = self._deals = 0

    @property
    def is_silent(self) -> bool:
        return self._unanswered >= MAX_UNANSWERED

    def hurry(self) -> None:
        """Go back to frequent reports, because the owner has just failed as a source and may be dead."""
        self._deals = 0

    def sent(self, now: float) -> None:
        self._unanswered += 1
        self.due_at = now + (REPORT_INTERVAL if self._deals else RESEND_INTERVAL)

    def answered(self, now: float, *, interval: float | None = None) -> None:
        self.due_at = now + (interval or backoff(self._deals, first=FIRST_POLL, longest=REPORT_INTERVAL))
        self._unanswered, self._deals = 0, self._deals + 1
