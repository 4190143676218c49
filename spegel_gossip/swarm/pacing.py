"""Spaces out the reports that one owner receives, so that their rate does not grow with a herd.

Each response books the sender's next report in a leaky bucket, and tells it how long to pause. As in RTCP
(RFC 3550, section 6.2), the interval then grows with the number of senders.

The owner remembers a paused reader for that much longer, and the reader delays the advertisement of its copy
until the pause ends. Failed sources are still reported at once.
"""

import math
from typing import Final

from spegel_gossip.swarm.messages import MAX_PAUSE

REPORT_RATE: Final = 100.0
"""Routine reports per second for one owner. They take about a fifth of the CPU that the chart requests."""

BURST_INTERVAL: Final = 1.0
"""The seconds' worth of reports that need no pause, so that a small herd is never held back."""


class Pacer:
    def __init__(self) -> None:
        self._booked_until = -math.inf

    def book(self, now: float) -> int:
        """Return the milliseconds for which the recipient of a response should not report."""
        booked_until = max(now, self._booked_until) + 1 / REPORT_RATE
        self._booked_until = min(booked_until, now + BURST_INTERVAL + MAX_PAUSE)
        return max(0, round(1000 * (self._booked_until - now - BURST_INTERVAL)))
