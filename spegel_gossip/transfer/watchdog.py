"""Decides when to give up on a peer that sends a blob too slowly.

Only this node's own measurements are used, because some peers do not report their transfer rates (faulty
peers, and those that run release 0.2.0).
"""

from __future__ import annotations

from collections.abc import MutableMapping
from enum import Enum, auto

from spegel_gossip.routing.swarm.stalls import Lag
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.history import Rates


class Action(Enum):
    """What to do with a running download from a peer."""

    CONTINUE = auto()

    TRY_OTHER = auto()
    """Switch to another peer with the whole blob, or continue if there is none."""

    ABANDON = auto()
    """Stop downloading from the peer, even if no other peer has the blob."""

    REASSIGN = auto()
    """Ask the blob's ring owner for another peer to download from.

    Used when the current peer is still downloading the blob itself and has slowed down sharply.
    """

    YIELD_SLOT = auto()
    """End the response early, to make room for a download from the upstream registry.

    containerd runs only a few downloads at once.
    """


class Watchdog:
    """Compares one peer's transfer rate with the configured minimum and with recent transfers."""

    def __init__(
        self, config: TransferConfig, source: str, *, rates: Rates, totals: MutableMapping[str, int]
    ) -> None:
        """Start monitoring a download from the peer named `source`.

        `totals` maps each peer to the bytes received from it, and is shared by all downloads. The peer's rate
        is computed from this total, so that a peer that sends several blobs at once does not look slow.
        """
        self.may_switch = True
        """Whether `update` may return TRY_OTHER. If False, it returns only CONTINUE or ABANDON."""
        self._config = config
        self._source = source
        self._rates = rates
        self._totals = totals
        self._seen = totals.get(source, 0)
        self._behind_minimum, self._behind_usual = Lag(), Lag()

    def update(self, count: int, *, waited: float) -> Action:
        """Account for `count` bytes that arrived in `waited` seconds, and return what to do next."""
        config = self._config
        total = self._totals[self._source] = self._totals.get(self._source, self._seen) + count
        count, self._seen = max(count, total - self._seen), total
        lag = self._behind_minimum.update(count, waited=waited, min_rate=config.min_rate)
        if self._behind_minimum.duration >= config.slow_timeout:
            return Action.ABANDON
        if not self.may_switch:
            return Action.CONTINUE
        min_rate = self._rates.usual * config.slow_fraction
        self._behind_usual.update(count, waited=waited, min_rate=min_rate)
        is_slow = self._behind_usual.duration >= config.slow_timeout
        return Action.TRY_OTHER if is_slow or lag >= config.stall_timeout else Action.CONTINUE
