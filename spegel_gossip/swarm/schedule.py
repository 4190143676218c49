"""Decides how long a pull can afford to wait for its peers.

A pull has a deadline: `FACTOR` times what the registry would need for all of its blobs, plus `SLACK`. It is
*late* when the registry could only just deliver the rest by then, and it is still falling behind. The
schedule compares quantities, and never asks why a pull is slow.
"""

import math
from collections.abc import Collection
from typing import Final, NamedTuple

from spegel_gossip.swarm.messages import TICK_INTERVAL
from spegel_gossip.swarm.pieces import MIN_PIECE
from spegel_gossip.util.slow_start import slow_start_round_trips

FACTOR: Final = 2.0
BOUND: Final = 3.0
"""A pull takes at most `FACTOR` times its time with no mirror, plus this many seconds."""

SLACK: Final = BOUND / 2
"""Seconds that even the smallest pull may wait. The other half of the bound pays for the switch."""

RESERVE: Final = 1 / 3
"""A margin on the registry's time for the remaining bytes, because a herd is slower than one download."""

SLIP_TIMEOUT: Final = SLACK / 2
"""Seconds that a pull may lose before it looks for better peers."""

CATCH_UP_INTERVAL: Final = 1.0
"""Seconds that other late pulls wait after a trial, because the trial's node may become a faster source."""

MIN_PROGRESS: Final = MIN_PIECE // 2
"""The bytes that end a stall."""


class Rates(NamedTuple):
    """What a registry gives one node, in bytes per second."""

    total: float = math.inf
    per_blob: float = math.inf
    """Less than `total` if the registry limits each connection."""

    latency: float = 0.0

    def for_requests(self, count: int) -> float:
        return min(self.total, count * self.per_blob)

    def seconds_for(self, sizes: Collection[int], slots: int) -> float:
        return max(sum(sizes) / self.for_requests(slots), max(sizes, default=0) / self.per_blob)


class Work(NamedTuple):
    """The blobs that a pull needs, as far as they are known."""

    sizes: Collection[int]
    remaining: Collection[int]
    """The bytes of each blob that have not arrived yet."""

    round_trips: int
    slots: int

    def least_seconds(self, distance: float) -> float:
        """Return the time that a registry of unlimited bandwidth would need, given its round-trip time."""
        return distance * (self.round_trips + slow_start_round_trips(max(self.sizes, default=0)))


class Schedule:
    def __init__(self) -> None:
        self.waited = 0.0
        """The seconds that count against the deadline."""

        self.behind = 0.0
        """How far the pull has recently fallen behind, in seconds, up to `SLACK`.

        Waiting increases it, and arriving bytes decrease it, as in a leaky bucket.
        """

        self.stalled_for = 0.0
        self.steady_for = 0.0
        """The seconds since the peers last paused for `SLIP_TIMEOUT`."""

        self._since_stall = self._received = self._completed = 0
        self._unpriced = 0, 0.0
        """The bytes and round trips that took no wait for peers, while the registry's rates were unknown."""

    def queued(self, seconds: float) -> None:
        """Charge a wait in containerd's queue, behind requests that waited for their peers."""
        self.waited, self.behind = self.waited + seconds, max(self.behind, seconds)

    def record(self, *, received: int = 0, is_completed: bool = False) -> None:
        """Record bytes from any source, and whether they complete their blob."""
        self._received += received
        if is_completed:
            self._completed += 1

    def advance(
        self, seconds: float, rates: Rates, *, requests: int, in_transit: int, multiplier: float = 1.0
    ) -> None:
        """Charge the `seconds` for which the pull has waited for its peers since the last call.

        Bytes that arrived without such a wait are charged what they would have taken with no mirror, because
        the deadline includes time for those bytes too. `in_transit` is the bytes by which healthy peers can
        trail the registry. `multiplier` stretches the deadline. It does not stretch the limit for a stall,
        because containerd's own timeout is fixed.

        Each comment gives the case that fails without its line. Most are in tests/unit/swarm.
        """
        rate = rates.for_requests(requests)
        # Without their round trips, tiny blobs would fall behind even at the pace of a far registry.
        worth = self._received / rate + self._completed * rates.latency / requests
        # A busy node would leave its peers for a registry that is no faster there.
        self.waited += (charged := seconds / multiplier)
        count, round_trips = self._unpriced
        # Blobs from the registry would lengthen the deadline, and use none of it.
        if not seconds:
            count, round_trips = count + self._received, round_trips + self._completed / requests
        self.waited += count / rate + round_trips * rates.latency
        # The same holds for the blobs that arrive before the registry is measured.
        self._unpriced = (0, 0.0) if rate < math.inf else (count, round_trips)
        self._since_stall += self._received
        self.stalled_for += seconds
        # A holder that has paused would be judged as a steady flow, and left for a slow registry.
        self.steady_for = self.steady_for + seconds if self.stalled_for < SLIP_TIMEOUT else 0.0
        # Tiny blobs and the pieces of a slow link are progress. A trickle of bytes would hide a stall.
        if self._completed or self._since_stall >= MIN_PROGRESS:
            self._since_stall, self.stalled_for = 0, 0.0
        self._received = self._completed = 0
        # Healthy peers send in bursts, so the bucket keeps the credit for one burst. With more credit, a fast
        # start would hide a slow spell.
        behind = max(self.behind + charged - FACTOR * worth, -FACTOR * in_transit / rate - rates.latency)
        # A late pull would recover by a trickle in each tick in which it waits for containerd.
        if not seconds and self.behind >= SLACK and FACTOR * worth < TICK_INTERVAL:
            behind = SLACK
        # At an unknown rate no byte has any worth, so every pull would fall behind.
        self.behind = min(SLACK, behind if rate < math.inf else self.stalled_for / multiplier)

    def forgive(self) -> None:
        """Give a new source time to deliver. The deadline does not move."""
        self.behind = min(self.behind, SLACK - CATCH_UP_INTERVAL)

    @property
    def is_slipping(self) -> bool:
        return max(self.behind, self.stalled_for) >= SLIP_TIMEOUT

    def spare(self, work: Work, rates: Rates, *, reserve: float = RESERVE, startup: float = 0.0) -> float:
        """Return the seconds for which the pull can still wait without a byte.

        `startup` is the seconds that the remaining downloads would need to get going at the registry.
        """
        download = rates.seconds_for(work.sizes, work.slots) + work.round_trips * rates.latency
        rest = startup + rates.seconds_for(work.remaining, work.slots)
        return FACTOR * download + SLACK - self.waited - rest * (1 + reserve)

    def is_late(self, spare: float) -> bool:
        return self.behind >= SLACK and spare <= 0

    def may_be_late(self, work: Work, *, excused: float = 0.0) -> bool:
        """Return whether the pull would miss the bound if the registry's rate had no limit.

        `excused` is the seconds of its wait that say nothing about the peers' pace.
        """
        waited = self.waited - excused
        size = sum(work.sizes)
        will_exceed_bound = waited * size >= BOUND * (size - sum(work.remaining))
        return (will_exceed_bound or self.behind >= SLACK) and waited >= SLACK
