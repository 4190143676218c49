"""Throughput meters. All rates are in bytes per second."""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from spegel_gossip.routing.swarm.downloads import STEP_BYTES

RATE_WINDOW: Final = 0.6
"""Seconds over which a transfer rate is averaged.

This is three times TCP's shortest retransmission timeout, so one such pause does not dominate the average.
"""

RECENT: Final = 5.0
"""Seconds for which a measured rate is treated as current."""

MEMORY: Final = 300.0
"""Seconds after which a measured transfer rate, or a finding that a node is slow, expires."""


class Meter:
    """The average rate over the last `window` seconds."""

    def __init__(self, window: float = RATE_WINDOW) -> None:
        self.window = window
        self._samples: deque[tuple[float, int]] = deque()
        self._bytes = 0

    def add(self, count: int, now: float) -> None:
        """Count transferred bytes."""
        self._samples.append((now, count))
        self._bytes += count
        self._expire(now)

    def rate(self, now: float) -> float:
        """Return the current rate."""
        self._expire(now)
        return self._bytes / self.window

    def _expire(self, now: float) -> None:
        while self._samples and self._samples[0][0] <= now - self.window:
            self._bytes -= self._samples.popleft()[1]


class StepMeter:
    """Measures the rate of a download whose progress is reported in large chunks.

    Each measurement starts and ends when a chunk arrives.
    """

    def __init__(self) -> None:
        self.rate = 0.0
        """The rate in bytes/s over the last completed measurement interval; 0 until there is one."""
        self._since: float | None = None
        self._bytes = 0

    def add(self, count: int, now: float) -> None:
        if self._since is None:
            # A manifest or config can precede the first layer by an idle second.
            self._since = now if count >= STEP_BYTES // 2 else None
            return
        self._bytes += count
        if now >= self._since + RATE_WINDOW:
            self.rate, self._since, self._bytes = self._bytes / (now - self._since), now, 0


class Peak:
    """Tracks the highest recent rate. A sample expires after `lifetime / 2` to `lifetime` seconds."""

    def __init__(self, lifetime: float) -> None:
        self._lifetime = lifetime
        self._older = self._newer = (-math.inf, 0.0)

    def add(self, rate: float, now: float) -> None:
        """Record a sample."""
        since, best = self._newer
        if now < since + self._lifetime / 2:
            self._newer = (since, max(best, rate))
        else:
            self._older, self._newer = self._newer, (now, rate)

    def rate(self, now: float) -> float:
        """Return the peak, or 0 if all samples have expired."""
        return max(
            best if now < since + self._lifetime else 0.0 for since, best in (self._older, self._newer)
        )
