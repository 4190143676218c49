"""What this node remembers of its transfers: wrong bytes, empty answers, and what is usual."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable
from statistics import median
from typing import Final

import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.slots import EmptyAnswers
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.arrivals import Arrivals, Origin
from spegel_gossip.transfer.sources import Candidate
from spegel_gossip.util.bounded import BoundedTable

BAN_TIMEOUT: Final = 600.0
"""Seconds for which a holder is not asked for a digest of which it may have sent wrong bytes."""

MAX_REMEMBERED: Final = 4_096
"""Digests whose sources are remembered, and digests with bans; the oldest are forgotten first."""

MAX_ZONES: Final = 64
"""Zones counted by name; members say what their zone is, and none of them may grow the metric."""

OTHER_ZONES: Final = "other"

REMEMBERED_RATES: Final = 64
MIN_SAMPLES: Final = 3
"""Transfers seen before anything is called usual."""

MIN_SAMPLE_BYTES: Final = 1 << 20
"""Of a shorter transfer the rate says more about the latency."""


class TransferHistory:
    """What all requests of this node have seen together."""

    def __init__(self, zone: str, arrivals: Arrivals) -> None:
        """Know nothing; take this node's own zone, and what counts the arrivals for the operator."""
        self.rates = Rates()
        self.wrong_bytes = WrongBytes(trio.current_time)
        self.empty_answers = EmptyAnswers()
        self.active_at: BoundedTable[str, float] = BoundedTable(MAX_REMEMBERED)
        """When each peer last sent bytes."""
        self.arrivals = arrivals
        self._zones = ZoneCounter(zone)

    def received(self, digest: Digest, holder: Candidate, count: int) -> None:
        """Count bytes that a holder sent."""
        metrics.BYTES.labels("received", "peer").inc(count)
        self._zones.received(count, zone=holder.peer.zone)
        self.arrivals.received(digest, count, Origin.PARTIAL if holder.partial else Origin.COMPLETE)


class WrongBytes:
    """Who sent bytes of recent blobs, and who is not asked for one of them any more.

    containerd verifies a blob at its end, and the news of a wrong one names no holder: it may have been any
    of those whose bytes were joined. All of them are banned for that one digest, and asked for all else.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        """Take the clock, in seconds."""
        self._clock = clock
        self._sources: BoundedTable[Digest, dict[str, None]] = BoundedTable(MAX_REMEMBERED)
        self._bans: BoundedTable[Digest, dict[str, float]] = BoundedTable(MAX_REMEMBERED)

    def gave(self, digest: Digest, holder: str) -> None:
        """Remember that bytes of a blob came from a holder."""
        self._sources[digest] = {**self._sources.get(digest, {}), holder: None}

    def senders(self, digest: Digest) -> Iterable[str]:
        """Return who sent bytes of a blob, if it came lately."""
        return self._sources.get(digest, {})

    def condemn(self, digest: Digest) -> tuple[str, ...]:
        """Ban all who sent bytes of a blob, and return their names."""
        holders = tuple(self._sources.pop(digest, ()))
        if holders:
            until = self._clock() + BAN_TIMEOUT
            self._bans[digest] = {**self._bans.get(digest, {}), **dict.fromkeys(holders, until)}
        return holders

    def banned(self) -> dict[str, int]:
        """Return of how many digests each holder is not asked now."""
        now = self._clock()
        return Counter(name for bans in self._bans.values() for name, until in bans.items() if until > now)

    def is_banned(self, digest: Digest, holder: str) -> bool:
        """Return whether a holder is not to be asked for a digest now."""
        return self._clock() < self._bans.get(digest, {}).get(holder, -math.inf)


class Rates:
    """What transfers from peers usually reach here, in bytes a second."""

    def __init__(self) -> None:
        """Know nothing."""
        self._recent: deque[float] = deque(maxlen=REMEMBERED_RATES)

    def add(self, *, moved_bytes: int, seconds: float) -> None:
        """Remember one transfer."""
        if moved_bytes >= MIN_SAMPLE_BYTES and seconds > 0:
            self._recent.append(moved_bytes / seconds)

    @property
    def usual(self) -> float:
        """The median; 0 while too few transfers were seen."""
        return median(self._recent) if len(self._recent) >= MIN_SAMPLES else 0.0


class ZoneCounter:
    """Counts what comes to this node, by where it came from."""

    def __init__(self, own_zone: str) -> None:
        """Take this node's own zone; it may be empty."""
        self._own = own_zone
        self._seen: set[str] = set()

    def received(self, count: int, *, zone: str) -> None:
        """Count bytes from a member of a zone."""
        if zone not in self._seen:
            if len(self._seen) >= MAX_ZONES:
                zone = OTHER_ZONES
            else:
                self._seen.add(zone)
        metrics.ZONE_BYTES.labels(zone, self._own).inc(count)
