"""What a node knows about the speed of links: its own link, and the links of its sources.

A source sends only pieces that it has already, so a run shows the link's rate and not the registry's rate.
"""

import math
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from spegel_gossip.swarm.history import HISTORY_TTL
from spegel_gossip.swarm.messages import TICK_INTERVAL
from spegel_gossip.swarm.pieces import MAX_PIECE
from spegel_gossip.swarm.state import Fetch
from spegel_gossip.util.bounded import BoundedTable

SLOW_RATIO: Final = 3.0
"""A link is slow if another link is this many times faster. A long pull over the slow link would be late."""

MIN_RUNS: Final = 3
MAX_RUNS: Final = 8
"""A source's usual rate is the median of its latest runs."""

MAX_TIMED_SOURCES: Final = 256
"""At the limit, the least recent peer is measured again."""


@dataclass(slots=True)
class _TimedSource:
    runs: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_RUNS))
    usual: float = 0.0
    best: float = 0.0
    """Only long runs count, because a rate limiter lets a short burst through."""

    timed_at: float = -math.inf


class Bandwidth:
    """Rates are bytes per second."""

    def __init__(self) -> None:
        self._sources: BoundedTable[str, _TimedSource] = BoundedTable(MAX_TIMED_SOURCES)

    def run_timed(self, name: str, count: int, seconds: float, now: float) -> None:
        """Record the end of a run. `count` and `seconds` include the runs that it followed without a gap."""
        source = self._sources[name] = self._source(name, now)
        source.runs.append(rate := count / seconds)
        source.usual = median(source.runs) if len(source.runs) >= MIN_RUNS else 0.0
        source.timed_at = now
        if count >= MAX_PIECE:
            source.best = max(source.best, rate)

    def best(self, now: float) -> float:
        """Return the best rate of any link, which this node's own link can therefore carry."""
        return max((source.best for source in self._fresh(now)), default=0.0)

    def slow_rate(self, names: Collection[str], now: float) -> float | None:
        """Return the usual rate of the fastest of some sources, if other links are far faster.

        Both their usual and their best rates must be higher, because other traffic can slow any one run.
        """
        sources = [self._source(name, now) for name in names]
        if not (sources and all(source.usual for source in sources)):
            return None
        usual, best = max(source.usual for source in sources), max(source.best for source in sources)
        is_outdone = any(other.usual >= SLOW_RATIO * usual for other in self._fresh(now))
        return usual if is_outdone and self.best(now) >= SLOW_RATIO * best else None

    def is_behind_slow_link(self, reading: Collection[Fetch], now: float) -> bool:
        """Return whether an entry point's own link holds a pull far below the rate of this node's link.

        Behind a slow registry, an entry point sends its pieces as fast as any peer, and is idle in between.
        So the entry point's uplink must be nearly full, and at most half as fast as this node's link. The
        pull must also be so slow that it would be late if the registry could fill this node's link.
        """
        # An entry point has about as many readers as a reader has sources.
        uplinks = [rate * len(one.sources) for one in reading if (rate := self.slow_rate(one.origins, now))]
        flow = sum((one.offset - one.start) / max(TICK_INTERVAL, now - one.started_at) for one in reading)
        uplink, link = max(uplinks, default=math.inf), self.best(now)
        # A full uplink carries more than the flow, because it sends some pieces twice.
        return uplink <= min(SLOW_RATIO * flow, link / 2) and SLOW_RATIO * flow <= link

    def _source(self, name: str, now: float) -> _TimedSource:
        source = self._sources.get(name)
        return source if source is not None and now < source.timed_at + HISTORY_TTL else _TimedSource()

    def _fresh(self, now: float) -> list[_TimedSource]:
        return [source for source in self._sources.values() if now < source.timed_at + HISTORY_TTL]
