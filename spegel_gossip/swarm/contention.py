"""A node that is slow itself must not blame its peers: the swarm's version of Lifeguard's local health.

On a node whose CPUs are busy, the mirror spends most of its time waiting for a CPU. containerd waits too, so
a pull would be slow with no mirror as well. The multiplier stretches the pull's deadline and the timeouts for
peers, so that this time does not count.

A CPU limit holds back only the mirror, while containerd runs freely. Throttled time therefore does count,
and `Pulls.is_mirror_lagging` notices the delay.
"""

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

MAX_MULTIPLIER: Final = 8.0
"""As in Lifeguard. Even the busiest node thus leaves a slow peer in the end."""

AVERAGE_INTERVAL: Final = 1.0
"""The time constant of the moving average, in seconds."""


class CpuDelay(NamedTuple):
    """The seconds that the mirror has lost so far."""

    waiting: float
    """The event loop could have run, but had no CPU."""

    throttled: float
    """The mirror had, or may have, used up its CPU limit. On some kernels, `waiting` includes this time."""

    sees_limit: bool = True
    """Whether `throttled` is the kernel's count, and not only an upper bound."""


class Contention:
    def __init__(self) -> None:
        self.multiplier = 1.0
        """How many seconds pass for each second that the mirror does not spend waiting for a busy CPU."""

        self._latest: tuple[float, CpuDelay] | None = None
        self._elapsed = self._lost = 0.0

    def update(self, delay: CpuDelay | None, now: float) -> None:
        """Record a reading. None means that no reading is available, and resets the multiplier."""
        latest, self._latest = self._latest, None if delay is None else (now, delay)
        if delay is None or latest is None:
            self.multiplier, self._elapsed, self._lost = 1.0, 0.0, 0.0
            return
        at, earlier = latest
        lost = delay.waiting - earlier.waiting - max(0.0, delay.throttled - earlier.throttled)
        decay = math.exp((at - now) / AVERAGE_INTERVAL)
        self._elapsed, self._lost = decay * self._elapsed + now - at, decay * self._lost + lost
        share = max(0.0, self._lost / self._elapsed) if self._elapsed else 0.0
        self.multiplier = 1 / max(1 - share, 1 / MAX_MULTIPLIER)


def combined(own: float, lease_holders: Iterable[float]) -> float:
    """Return the multiplier of a reader's deadline.

    Bytes move only while neither end waits for a CPU, so the multipliers compound. The lease holder's
    multiplier is capped at the reader's multiplier, because a less busy reader would be faster at the
    registry.
    """
    return min(MAX_MULTIPLIER, own * min(own, max([1.0, *lease_holders])))
