"""Measures how fast this node takes in a pull, from any source. Its link, disk and CPUs all limit that."""

from typing import Final

from spegel_gossip.swarm.messages import TICK_INTERVAL
from spegel_gossip.swarm.pieces import STEP_BYTES

SPAN_BYTES_PER_SLOT: Final = 3 * STEP_BYTES
"""A timed span has this many bytes for each of containerd's slots, because all may write at once."""


class IntakeMeter:
    """Times spans of bytes that have both arrived and been written.

    Either count alone has bursts: a slow disk lets a window fill, and a late piece releases a full window.
    """

    def __init__(self) -> None:
        self._began_at: float | None = None
        self._arrived = 0
        self._written = 0

    def arrived(self, count: int) -> None:
        self._arrived += count

    def written(self, count: int, now: float, *, slots: int) -> float | None:
        """Record a write of containerd, and return the rate of the span that it completes, if any."""
        if self._began_at is None:
            self._began_at = now
            return None
        self._written += count
        taken_in = min(self._arrived, self._written)
        if taken_in < slots * SPAN_BYTES_PER_SLOT:
            return None
        seconds = now - self._began_at
        if seconds < TICK_INTERVAL:  # The store's events can arrive in a burst, so the span goes on.
            return taken_in / TICK_INTERVAL
        self._reset(now)
        return taken_in / seconds

    def tick(self, now: float, *, is_downloading: bool) -> None:
        """Drop the span of an idle node, or begin a span if bytes have arrived but are not written yet."""
        if not is_downloading:
            self._reset(None)
        elif self._arrived and self._began_at is None:
            self._began_at = now

    def _reset(self, began_at: float | None) -> None:
        self._began_at = began_at
        self._arrived = 0
        self._written = 0
