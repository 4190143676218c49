"""Orders the holders of a blob for a request outside the swarm."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable
from typing import Final

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.util.bounded import BoundedTable

SKIP_INTERVAL: Final = 10.0
"""Seconds for which a peer is skipped after a timeout. It may pass a TCP probe although its disk hangs."""

MAX_SKIPPED: Final = 4_096


class HolderChoice:
    def __init__(self, *, zone: str, rng: random.Random, fails_over_tcp: Callable[[str], bool]) -> None:
        self._zone, self._rng, self._fails_over_tcp = zone, rng, fails_over_tcp
        self.failed_at: BoundedTable[str, float] = BoundedTable(MAX_SKIPPED)

    def is_usable(self, name: str, now: float) -> bool:
        return now >= self.failed_at.get(name, -math.inf) + SKIP_INTERVAL and not self._fails_over_tcp(name)

    def order(self, peers: Iterable[Peer], now: float) -> tuple[Peer, ...]:
        """Return the usable peers: this zone's first, and otherwise at random, which spreads the load."""
        usable = (peer for peer in peers if self.is_usable(peer.name, now))
        return tuple(sorted(usable, key=lambda peer: (peer.zone != self._zone, self._rng.random())))
