"""Orders the holders of a blob for a request outside the swarm."""

import math
import random
from collections.abc import Callable, Iterable
from typing import Final

from spegel_gossip.interfaces.routing import SITE_RADIUS, Peer
from spegel_gossip.util.bounded import BoundedTable

SKIP_INTERVAL: Final = 10.0
"""Seconds for which a peer is skipped after a timeout. It may pass a TCP probe although its disk hangs."""

MAX_SKIPPED: Final = 4_096
"""At the limit, the oldest unreachable holder is tried again."""


class HolderChoice:
    def __init__(
        self,
        *,
        zone: str,
        rng: random.Random,
        fails_over_tcp: Callable[[str], bool],
        distance: Callable[[str], float] = lambda _name: 0.0,
        on_unreachable: Callable[[str], None] = lambda _name: None,
    ) -> None:
        """`distance` returns the round-trip time to a member, in seconds."""
        self.distance = distance
        self._zone = zone
        self._rng = rng
        self._fails_over_tcp = fails_over_tcp
        self._on_unreachable = on_unreachable
        self._failed_at: BoundedTable[str, float] = BoundedTable(MAX_SKIPPED)

    def record_failure(self, name: str, now: float) -> None:
        """Skip a member for a while, because a transfer from it failed to connect or stalled."""
        self.forget_failure(name)
        self._on_unreachable(name)
        self._failed_at[name] = now

    def forget_failure(self, name: str) -> None:
        self._failed_at.pop(name, None)

    def is_usable(self, name: str, now: float) -> bool:
        return now >= self._failed_at.get(name, -math.inf) + SKIP_INTERVAL and not self._fails_over_tcp(name)

    def order(self, peers: Iterable[Peer], now: float) -> tuple[Peer, ...]:
        """Return the usable peers: the nearest site's first, then this zone's, and otherwise at random."""

        def rank(peer: Peer) -> tuple[float, bool, float]:
            return self.distance(peer.name) // SITE_RADIUS, peer.zone != self._zone, self._rng.random()

        return tuple(sorted((peer for peer in peers if self.is_usable(peer.name, now)), key=rank))
