"""Ranks the peers that have a blob: same zone first, then by load. Unreachable peers are skipped.

The ranking repeatedly picks the less loaded of two random peers ("power of two choices"). This spreads load
almost as well as global knowledge would, and keeps all nodes from choosing the same fast peer.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.routing.interface import Peer
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.bounded import BoundedTable

MIN_SKIP: Final = 10.0
"""Seconds for which a peer is skipped after a failed connection. Doubles per failure, up to `MAX_SKIP`."""

MAX_SKIP: Final = 30.0

BUSY_AFTER: Final = 1.0
"""Seconds after a successful transfer during which a peer's timeouts are ignored, as it is only busy."""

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
    """Bytes per second, as an exponential moving average."""
    started_at: deque[float] = field(default_factory=lambda: deque(maxlen=_MAX_IN_FLIGHT))
    failures: int = 0
    skipped_until: float = 0.0
    transferred_at: float = -math.inf


class HolderChoice:
    """Ranks the peers that have a blob: same zone first, then by load."""

    def __init__(
        self, *, zone: str, rng: random.Random, fails_over_tcp: Callable[[str], bool] = lambda _name: False
    ) -> None:
        self._fails_over_tcp = fails_over_tcp
        self._zone = zone
        self._rng = rng
        self._seen: BoundedTable[str, _HolderStats] = BoundedTable(MAX_REMEMBERED)

    def order(self, peers: Sequence[Peer], now: float) -> list[Peer]:
        """Return `peers` ranked best first, omitting the peers that were recently unreachable."""
        usable = [
            peer
            for peer in peers
            if self._of(peer.name).skipped_until <= now and not self._fails_over_tcp(peer.name)
        ]
        near = [peer for peer in usable if peer.zone == self._zone]
        far = [peer for peer in usable if peer.zone != self._zone]
        return self._better_of_two(near, now) + self._better_of_two(far, now)

    def started(self, name: str, now: float) -> None:
        """Record the start of a download from the peer `name`."""
        self._experience(name).started_at.append(now)

    def transferred(self, name: str, now: float, *, moved_bytes: int, seconds: float) -> None:
        """Record a finished download from the peer `name`, and update the peer's average throughput."""
        seen = self._ended(name)
        seen.failures, seen.skipped_until, seen.transferred_at = 0, 0.0, now
        if seconds > 0 and moved_bytes > 0:
            rate = moved_bytes / seconds
            seen.rate = rate if seen.rate is None else seen.rate + _RATE_WEIGHT * (rate - seen.rate)

    def missed(self, name: str) -> None:
        """Record that a download from the peer `name` ended with a 404."""
        self._ended(name)

    def failed(self, name: str, now: float) -> None:
        """Skip a peer for a while after a failed connection, unless the peer just completed a transfer."""
        seen = self._ended(name)
        if now < max(seen.skipped_until, seen.transferred_at + BUSY_AFTER):
            return
        seen.skipped_until = now + backoff(seen.failures, first=MIN_SKIP, longest=MAX_SKIP)
        seen.failures += 1

    def forget(self, name: str) -> None:
        """Discard the statistics of a peer that has restarted, possibly at another address."""
        self._seen.pop(name, None)

    def _better_of_two(self, peers: list[Peer], now: float) -> list[Peer]:
        left = list(peers)
        self._rng.shuffle(left)
        ordered = []
        while left:
            # The list is shuffled, so the last two are a random pair.
            if len(left) > 1 and self._load(left[-2], now) < self._load(left[-1], now):
                left[-1], left[-2] = left[-2], left[-1]
            ordered.append(left.pop())
        return ordered

    def _load(self, peer: Peer, now: float) -> tuple[int, float]:
        """Return a sort key that prefers peers with fewer active transfers, then higher throughput.

        A peer whose throughput has not been measured counts as the fastest.
        """
        seen = self._of(peer.name)
        while seen.started_at and seen.started_at[0] + ASSUMED_TRANSFER <= now:
            seen.started_at.popleft()
        return len(seen.started_at), 0.0 if seen.rate is None else 1.0 / seen.rate

    def _of(self, name: str) -> _HolderStats:
        return self._seen.get(name) or _HolderStats()

    def _ended(self, name: str) -> _HolderStats:
        seen = self._experience(name)
        if seen.started_at:
            seen.started_at.popleft()
        return seen

    def _experience(self, name: str) -> _HolderStats:
        seen = self._seen[name] = self._of(name)
        return seen
