"""Ranks the peers that have a blob: same zone first, then by load. Unreachable peers are skipped.

The ranking repeatedly picks the less loaded of two random peers ("power of two choices"). This spreads load
almost as well as global knowledge would, and different nodes tend to choose different peers.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.bounded import BoundedTable

MIN_SKIP: Final = 10.0
"""Seconds for which a peer is skipped after a failed connection. Doubles per failure, up to `MAX_SKIP`."""

MAX_SKIP: Final = 30.0

ASSUMED_TRANSFER: Final = 10.0
"""Seconds after which a transfer without a reported end is assumed to be over."""

MAX_REMEMBERED: Final = 4_096
"""Maximum number of peers whose transfer statistics are kept. The least recently used is evicted."""

_RATE_WEIGHT = 0.3
"""Weight of the latest transfer in the moving average of a peer's throughput."""

_MAX_IN_FLIGHT = 256


@dataclass(slots=True)
class _HolderStats:
    """This node's statistics about its downloads from one peer."""

    rate: float | None = None
    """The download rate from this peer in bytes per second, as an exponential moving average."""
    started_at: deque[float] = field(default_factory=lambda: deque(maxlen=_MAX_IN_FLIGHT))
    failures: int = 0
    skipped_until: float = 0.0


class HolderChoice:
    def __init__(
        self, *, zone: str, rng: random.Random, fails_over_tcp: Callable[[str], bool] = lambda _name: False
    ) -> None:
        self._fails_over_tcp = fails_over_tcp
        self._zone = zone
        self._rng = rng
        self._stats: BoundedTable[str, _HolderStats] = BoundedTable(MAX_REMEMBERED)

    def order(self, peers: Sequence[Peer], now: float) -> list[Peer]:
        """Return `peers` ranked best first, omitting the peers that were recently unreachable."""
        usable = [
            peer
            for peer in peers
            if self._stats_of(peer.name).skipped_until <= now and not self._fails_over_tcp(peer.name)
        ]
        near = [peer for peer in usable if peer.zone == self._zone]
        far = [peer for peer in usable if peer.zone != self._zone]
        return self._better_of_two(near, now) + self._better_of_two(far, now)

    def started(self, name: str, now: float) -> None:
        """Record the start of a download from the peer `name`."""
        self._touch(name).started_at.append(now)

    def transferred(self, name: str, *, moved_bytes: int, seconds: float) -> None:
        """Record a finished download from the peer `name`, and update the peer's average throughput."""
        stats = self._ended(name)
        stats.failures, stats.skipped_until = 0, 0.0
        if seconds > 0 and moved_bytes > 0:
            rate = moved_bytes / seconds
            stats.rate = rate if stats.rate is None else stats.rate + _RATE_WEIGHT * (rate - stats.rate)

    def missed(self, name: str) -> None:
        """Record that a download from the peer `name` ended with a 404."""
        self._ended(name)

    def failed(self, name: str, now: float) -> None:
        """Skip a peer for a while after a failed connection. Failures during that time count as one."""
        stats = self._ended(name)
        if now < stats.skipped_until:
            return
        stats.skipped_until = now + backoff(stats.failures, first=MIN_SKIP, longest=MAX_SKIP)
        stats.failures += 1

    def forget(self, name: str) -> None:
        """Discard the statistics of a peer that has restarted, possibly at another address."""
        self._stats.pop(name, None)

    def _better_of_two(self, peers: list[Peer], now: float) -> list[Peer]:
        remaining = list(peers)
        self._rng.shuffle(remaining)
        ordered = []
        while remaining:
            # The list is shuffled, so the last two are a random pair.
            if len(remaining) > 1 and self._load(remaining[-2], now) < self._load(remaining[-1], now):
                remaining[-1], remaining[-2] = remaining[-2], remaining[-1]
            ordered.append(remaining.pop())
        return ordered

    def _load(self, peer: Peer, now: float) -> tuple[int, float]:
        """Return a sort key that prefers peers with fewer active transfers, then higher throughput.

        A peer whose throughput has not been measured counts as the fastest.
        """
        stats = self._stats_of(peer.name)
        while stats.started_at and stats.started_at[0] + ASSUMED_TRANSFER <= now:
            stats.started_at.popleft()
        return len(stats.started_at), 0.0 if stats.rate is None else 1.0 / stats.rate

    def _stats_of(self, name: str) -> _HolderStats:
        return self._stats.get(name) or _HolderStats()

    def _ended(self, name: str) -> _HolderStats:
        stats = self._touch(name)
        if stats.started_at:
            stats.started_at.popleft()
        return stats

    def _touch(self, name: str) -> _HolderStats:
        stats = self._stats[name] = self._stats_of(name)
        return stats
