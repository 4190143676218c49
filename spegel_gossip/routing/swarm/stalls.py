"""Detects stalled sources at the reader, without any report from the source.

There is one rule: a source has stalled when it lags a timeout behind a minimum rate. A silent source lags one
second per second, and a source that trickles lags almost as fast.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL, SLOW_FACTOR, STALL_TIMEOUT

MAX_TRICKLE_RATE: Final = 4_000_000.0
"""A source that sends at least this many bytes per second is not stalled, however fast it was before."""


def partial_stall_timeout(depth: int) -> float:
    """Return the stall timeout, in seconds, for a reader that is `depth` hops from the registry.

    The timeout grows with the depth, so that the node nearest to a fault reacts first. The lease holder
    reacts in its next report, and each descendant half a report interval after its parent.
    """
    return STALL_TIMEOUT + REPORT_INTERVAL * (1 + min(depth, 32) / 2)


@dataclass(slots=True)
class Lag:
    """How far a transfer has fallen behind a minimum rate. Faster periods reduce the lag, down to zero."""

    seconds: float = 0.0

    def update(self, count: int, *, waited: float, min_rate: float) -> float:
        """Account for `count` bytes that arrived in `waited` seconds, and return the lag in seconds."""
        self.seconds = max(0.0, self.seconds + waited - count / min_rate) if min_rate else 0.0
        return self.seconds


class TrickleDetector:
    """Detects a relaying peer that still sends bytes, but far below the download's earlier rate.

    The blob's ring owner knows whether another source is better, and may assign the same peer again.
    """

    def __init__(self) -> None:
        self._best_rate = 0.0
        self.source_changed()

    def source_changed(self) -> None:
        """Reset the measurement for a new source, keeping the best rate seen so far."""
        self._lag, self._waited, self._received = Lag(), 0.0, 0

    def update(self, count: int, *, waited: float, timeout: float) -> bool:
        """Account for `count` bytes that arrived in `waited` seconds, and return whether the peer stalled."""
        self._waited += waited
        self._received += count
        if self._waited >= REPORT_INTERVAL:  # a shorter sample measures one burst
            self._best_rate = max(self._best_rate, self._received / self._waited)
            self._waited, self._received = 0.0, 0
        min_rate = min(self._best_rate / SLOW_FACTOR, MAX_TRICKLE_RATE)
        return self._lag.update(count, waited=waited, min_rate=min_rate) >= timeout
