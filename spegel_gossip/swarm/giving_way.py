"""A slow node gives way: for a moment it takes no lease, so that a faster node can take the lease.

A node knows that it is slow from remembered rates, which may be stale. Those rates therefore cost at most a
short wait, and never cause a download. `History.slowness` compares the rates.

The node also waits before it becomes its zone's gateway. While other layers arrive, waiting costs nothing,
so a layer may wait for `MAX_PATIENCE`. Small blobs, and pulls under `STEP_BYTES`, never wait.

Authenticating to a far registry can take the faster nodes longer than this wait, so the slow node may get the
lease anyway. A longer wait would prevent that, but would delay pulls of images that no other node wants.
"""

from typing import Final

from spegel_gossip.swarm.estimate import MAX_PATIENCE
from spegel_gossip.swarm.history import History, Slowness
from spegel_gossip.swarm.messages import TICK_INTERVAL
from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.state import Fallback, Fetch, Upstream
from spegel_gossip.swarm.workload import Workload

IDLE_SHARE: Final = 1 / 8
"""A pull idles for this share of the time that faster nodes would lose behind this node.

The share is small, because the wait is wasted if no other node pulls the image.
"""

MAX_IDLE: Final = 2.0
"""The most seconds for which a pull idles. Even with a stale rate, the pull keeps the time bound."""


class GivingWay:
    """One pull's wait for a faster node."""

    def __init__(self, upstream: Upstream, workload: Workload, history: History) -> None:
        self._registry = upstream.registry
        self._workload = workload
        self._history = history
        self._idle_for = 0.0
        self._is_over = upstream.fallback is Fallback.LAST_RESORT

    def reason_for(self, fetch: Fetch, now: float) -> Slowness | None:
        """Return why a request should leave its lease to another node, or None if it should take it."""
        if self._is_over or fetch.is_small or fetch.has_bytes or fetch.failed:
            return None
        if now >= fetch.started_at + MAX_PATIENCE or sum(self._workload.sizes.values()) < STEP_BYTES:
            return None
        return self._history.slowness(self._registry, now)

    @property
    def is_idle(self) -> bool:
        """Whether the pull gets nothing because it gives way. While other layers arrive, waiting is free."""
        layers = [fetch for fetch in self._workload.reading() if not fetch.is_small]
        return bool(layers) and all(fetch.awaits_faster_node for fetch in layers)

    def idled(self, seconds: float, now: float) -> None:
        """Count idle time, and stop giving way if the next tick would come too late."""
        self._idle_for += seconds
        if slowness := self._history.slowness(self._registry, now):
            delay = slowness.delay_for(sum(self._workload.work().remaining))
            if self._idle_for + TICK_INTERVAL > min(MAX_IDLE, IDLE_SHARE * delay):
                self._is_over = True
