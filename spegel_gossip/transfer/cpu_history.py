"""Remembers when transfers have waited for a CPU, so that `doctor` can explain a slow pull afterwards."""

from collections import deque
from itertools import takewhile
from typing import Final, NamedTuple

from spegel_gossip.swarm.contention import CpuDelay

RESOLUTION: Final = 1.0
"""Seconds for which readings are added to one interval."""

MAX_INTERVALS: Final = 3_600
"""About an hour of transfers. At the limit, the oldest pulls seem not to have waited."""


class CpuWait(NamedTuple):
    began_at: float
    ended_at: float

    seconds: float
    """For how much of that time the mirror had work, but no CPU."""

    throttled: float
    """The part of `seconds` that is due to a CPU limit."""


class CpuHistory:
    def __init__(self) -> None:
        self.intervals: deque[CpuWait] = deque(maxlen=MAX_INTERVALS)
        self._latest: tuple[float, CpuDelay] | None = None

    def update(self, delay: CpuDelay | None, now: float) -> None:
        """Record a reading. None means that there is none, or that the last transfer has ended."""
        latest, self._latest = self._latest, None if delay is None else (now, delay)
        if delay is None or latest is None or now <= latest[0]:
            return
        at, earlier = latest
        throttled = min(now - at, delay.throttled - earlier.throttled) if delay.sees_limit else 0.0
        seconds = max(delay.waiting - earlier.waiting, throttled)
        if self.intervals and now - self.intervals[-1].began_at <= RESOLUTION:
            last = self.intervals.pop()
            at, seconds, throttled = last.began_at, last.seconds + seconds, last.throttled + throttled
        self.intervals.append(CpuWait(at, now, seconds, throttled))

    def between(self, began_at: float, ended_at: float) -> CpuWait:
        seconds = throttled = 0.0
        for one in takewhile(lambda one: one.ended_at > began_at, reversed(self.intervals)):
            overlap = max(0.0, min(one.ended_at, ended_at) - max(one.began_at, began_at))
            share = overlap / (one.ended_at - one.began_at)
            seconds += share * one.seconds
            throttled += share * one.throttled
        return CpuWait(began_at, ended_at, seconds, throttled)

    def latest_shortage(self, *, since: float, period: float, seconds: float) -> CpuWait | None:
        """Return the latest `period` after `since` in which the mirror has waited for at least `seconds`."""
        recent = list(takewhile(lambda one: one.ended_at > since, reversed(self.intervals)))
        waited, oldest = 0.0, 0
        for newest in recent:
            while oldest < len(recent) and recent[oldest].ended_at > newest.ended_at - period:
                waited += recent[oldest].seconds
                oldest += 1
            if waited >= seconds:
                return self.between(recent[oldest - 1].began_at, newest.ended_at)
            waited -= newest.seconds
        return None
