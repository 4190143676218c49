"""Detects, on the downloading node, that a peer has stopped or almost stopped sending.

A peer is expected to send at a minimum rate. The peer counts as stalled if it falls too far behind that rate,
or stays behind for too long.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL, SLOW_FACTOR, STALL_TIMEOUT

MAX_TRICKLE_RATE: Final = 4_000_000.0
"""A peer that slows down never counts as stalled while it still sends this many bytes per second."""


def partial_stall_timeout(depth: int) -> float:
    """Return the stall timeout, in seconds, for reading from a peer that is still downloading the blob.

    Nodes forward a blob in a chain, and `depth` is this node's number of hops from the registry. Deeper nodes
    wait longer. So if one node fails, only the next node in the chain times out and switches peers.
    """
    return STALL_TIMEOUT + REPORT_INTERVAL * (1 + min(depth, 32) / 2)


@dataclass(slots=True)
class Lag:
    """How far a transfer has fallen behind a minimum rate. Faster periods reduce the lag, down to zero."""

    seconds: float = 0.0
    duration: float = 0.0
    """Seconds for which the transfer has been behind the minimum rate without catching up."""

    def update(self, count: int, *, waited: float, min_rate: float) -> float:
        """Account for `count` bytes that arrived in `waited` seconds, and return the lag in seconds."""
        self.seconds = max(0.0, self.seconds + waited - count / min_rate) if min_rate else 0.0
        self.duration = self.duration + waited if self.seconds else 0.0
        return self.seconds


class TrickleDetector:
    """Detects a sharp slowdown of a peer that forwards a blob while still downloading it.

    After a slowdown, the caller asks the blob's ring owner for a better peer. If there is none, the ring
    owner may assign the same peer again.
    """

    def __init__(self) -> None:
        self._best_rate = 0.0
        self.source_changed()

    def source_changed(self) -> None:
        """Restart the rate measurement after switching to another peer. The best rate so far is kept."""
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
