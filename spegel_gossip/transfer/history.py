"""State shared by all blob transfers, such as banned peers and recent transfer rates."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable
from statistics import median
from typing import Final

import trio

from spegel_gossip.ledger.downloads import Downloads
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.slots import EmptyResponses
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.sources import Candidate
from spegel_gossip.util.bounded import BoundedTable

BAN_TIMEOUT: Final = 600.0
"""Seconds for which a peer is not asked for a blob after it sent part of a copy that failed verification."""

MAX_REMEMBERED: Final = 4_096
"""Maximum number of peers, and of blobs, in the transfer history. The oldest entries are evicted."""

MAX_ZONES: Final = 64
"""Maximum number of zones with their own metric label. Peers can report any zone, so a limit is needed."""

OTHER_ZONES: Final = "other"

REMEMBERED_RATES: Final = 64
MIN_SAMPLES: Final = 3
"""The number of transfers that must be measured before their median rate is used."""

MIN_SAMPLE_BYTES: Final = 1 << 20
"""Minimum size of a transfer whose rate is recorded. Shorter transfers mostly measure latency."""


class TransferHistory:
    """Records past transfers from peers (rates, byte counts and bans) for all of this node's requests."""

    def __init__(self, zone: str, downloads: Downloads) -> None:
        self.rates = Rates()
        self.bans = SenderBans(trio.current_time)
        self.empty_responses = EmptyResponses()
        self.active_at: BoundedTable[str, float] = BoundedTable(MAX_REMEMBERED)
        """The time at which each peer last sent bytes to this node."""
        self.bytes_from: BoundedTable[str, int] = BoundedTable(MAX_REMEMBERED)
        """The total number of bytes received from each peer, over all requests."""
        self.downloads = downloads
        self._zones = ZoneCounter(zone)

    def received(self, digest: Digest, holder: Candidate, count: int) -> None:
        """Add `count` bytes received from a peer to the metrics and to the blob's download statistics."""
        metrics.BYTES.labels("received", "peer").inc(count)
        self._zones.received(count, zone=holder.peer.zone)
        is_partial = holder.partial is not None
        self.downloads.received(digest, holder.peer.name, count, trio.current_time(), is_partial=is_partial)


class SenderBans:
    """Tracks the senders of recent blobs, and bans them when a blob is corrupt.

    containerd verifies only the whole blob, so any sender may be at fault. All are banned for that digest.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._sources: BoundedTable[Digest, dict[str, None]] = BoundedTable(MAX_REMEMBERED)
        self._bans: BoundedTable[Digest, dict[str, float]] = BoundedTable(MAX_REMEMBERED)

    def record_sender(self, digest: Digest, holder: str) -> None:
        """Record that the peer `holder` sent part of a blob."""
        self._sources[digest] = {**self._sources.get(digest, {}), holder: None}

    def ban_senders(self, digest: Digest) -> tuple[str, ...]:
        """Ban all senders of a blob, and return their names."""
        holders = tuple(self._sources.pop(digest, ()))
        if holders:
            until = self._clock() + BAN_TIMEOUT
            self._bans[digest] = {**self._bans.get(digest, {}), **dict.fromkeys(holders, until)}
        return holders

    def banned(self) -> dict[str, int]:
        """Return, for each banned peer, the number of blobs that it is banned from sending."""
        now = self._clock()
        return Counter(name for bans in self._bans.values() for name, until in bans.items() if until > now)

    def is_banned(self, digest: Digest, holder: str) -> bool:
        return self._clock() < self._bans.get(digest, {}).get(holder, -math.inf)


class Rates:
    """The rates of recent transfers from peers, in bytes per second."""

    def __init__(self) -> None:
        self._recent: deque[float] = deque(maxlen=REMEMBERED_RATES)

    def add(self, *, moved_bytes: int, seconds: float) -> None:
        """Record the rate of a transfer, unless the transfer was too short to measure."""
        if moved_bytes >= MIN_SAMPLE_BYTES and seconds > 0:
            self._recent.append(moved_bytes / seconds)

    @property
    def usual(self) -> float:
        """The median rate of recent transfers in bytes per second, or 0 if too few were measured."""
        return median(self._recent) if len(self._recent) >= MIN_SAMPLES else 0.0


class ZoneCounter:
    """Counts received bytes by the sender's zone."""

    def __init__(self, own_zone: str) -> None:
        self._own = own_zone
        self._seen: set[str] = set()

    def received(self, count: int, *, zone: str) -> None:
        """Add `count` bytes, received from a peer in `zone`, to the per-zone traffic metric."""
        if zone not in self._seen:
            if len(self._seen) >= MAX_ZONES:
                zone = OTHER_ZONES
            else:
                self._seen.add(zone)
        metrics.ZONE_BYTES.labels(zone, self._own).inc(count)
