"""Decides whether a download from a peer is too slow, and whether the sender or the receiver is the cause.

The sending peer is called the source, and the receiving node the reader.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from spegel_gossip.routing.swarm.messages import MAX_FAILED_SOURCES, LinkReport
from spegel_gossip.routing.swarm.rates import MEMORY, RATE_WINDOW, RECENT, Meter, Peak
from spegel_gossip.util.bounded import BoundedTable

SLOW_RATIO: Final = 3.0
"""A transfer counts as slow if its rate is below the expected rate divided by this ratio.

The ratio is above 2 because two nodes that download from the same peer each get half of its bandwidth.
"""

SIMILAR_RATIO: Final = 1.5
"""Two transfer rates that differ by less than this factor are treated as roughly equal."""

MIN_GAIN: Final = 3.0
"""Seconds that switching a download to another peer must be expected to save.

This keeps short downloads from switching, because their measured rates are too noisy.
"""

MIN_SHORTFALL: Final = 10e6
"""How many bytes a transfer must fall behind its expected progress before it counts as slow.

Ordinary packet loss can slow a low-bandwidth link for several seconds. A threshold in bytes, rather than in
seconds, gives such a link more time to recover.
"""

ASSUMED_RATE: Final = 25e6
"""The default download rate, in bytes/s, expected from a registry or peer that has not been measured."""

RECHECK_INTERVAL: Final = 30.0
"""Seconds for which this node, after finding its own link slow, does not blame peers for slow downloads."""

MAX_SUSPECTS: Final = 2
"""If downloads from more than this many peers are slow, this node concludes that its own link is the cause.

If this node recently downloaded at a high rate, one more slow peer is required as evidence.
"""


class Bottleneck(Enum):
    """Which node is the cause of a slow transfer: the receiver (`READER`) or the sender (`SOURCE`)."""

    READER = auto()
    SOURCE = auto()
    UNKNOWN = auto()
    """Either end may be the slow one. The downloading node switches to another peer to find out.

    The previous peer is not notified, because it may not be at fault.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class ReaderState:
    """Measurements from a downloading node, used to decide whether it or the sending peer is slow."""

    share: float
    """The fraction of this node's active downloads that come from the peer being evaluated."""
    remaining_bytes: int
    """The number of bytes that the image pull still has to download."""
    is_from_holder: bool
    """Whether the sending peer has the whole blob."""
    is_blocked: bool
    """Whether the download waits longer for the local containerd to read than for the peer to send."""
    is_relaying: bool
    upload_capacity: float
    """The downloading node's highest measured upload rate, in bytes/s; 0 if unknown."""
    write_rate: float = 0.0
    """The rate, in bytes/s, at which the local containerd writes blobs to disk; 0 if not measured yet."""
    is_remote: bool = False
    """Whether the sending peer is in a different topology zone from this node."""
    can_test_speed: bool = False
    """Whether the downloading node can run a speed test with a peer other than the sender."""


class Bottlenecks:
    """Tracks this node's download rates, which peers are slow, and whether this node itself is slow."""

    def __init__(self) -> None:
        self.download = Meter()
        self._sustained_download = Meter(RECENT)
        self.recent_download = Peak(RECENT)
        self._best_download = Peak(MEMORY)
        self._slow_sources: BoundedTable[str, tuple[float, float]] = BoundedTable(MAX_FAILED_SOURCES)
        """For each slow peer: the time of detection, and its upload rate in bytes/s (infinity if unknown)."""
        self._slow_spells: BoundedTable[str, tuple[float, float]] = BoundedTable(MAX_FAILED_SOURCES)
        """For each peer: when the download from it was first and last measured as slow.

        Both times are reset if more than `RATE_WINDOW` seconds pass between two slow measurements.
        """
        self._slow_download = self._slow_upload = (-math.inf, 0.0)
        """For each direction: (time, rate in bytes/s) when this node's own link was last found slow."""
        self._proven_slow_until = -math.inf

    def received(self, count: int, now: float, *, buffered_bytes: int = 0) -> None:
        """Update this node's download rates after containerd wrote `count` more bytes to disk.

        `buffered_bytes` is how much downloaded data containerd may buffer before writing. These bytes are
        left out of the peak rate, so that flushing a buffer does not look like a fast download.
        """
        for meter in (self.download, self._sustained_download):
            meter.add(count, now)
            self.reached(max(0.0, meter.rate(now) - buffered_bytes / meter.window), now)

    def reached(self, rate: float, now: float) -> None:
        """Record a download rate that this node achieved, in a pull or in a speed test."""
        self.recent_download.add(rate, now)
        self._best_download.add(rate, now)
        if rate > SLOW_RATIO * self._slow_download[1]:
            self._slow_download, self._proven_slow_until = (-math.inf, 0.0), -math.inf

    def sent(self, rate: float) -> None:
        """Stop treating this node's uploads as slow if they have become over `SLOW_RATIO` times as fast.

        `rate` is the current total upload rate in bytes/s.
        """
        if rate > SLOW_RATIO * self._slow_upload[1]:
            self._slow_upload = (-math.inf, 0.0)

    def judge(self, source: str, link: LinkReport, reader: ReaderState, now: float) -> Bottleneck | None:
        """Decide whether this node or the peer `source` is slowing a download, and record the result.

        Return None if the download is fast enough, or if nothing suggests that another peer would be faster.
        """
        slow_since, reported_at = self._slow_spells.pop(source, (now, -math.inf))
        keeps_up = not reader.is_from_holder and 0 < link.download_rate <= SIMILAR_RATIO * link.rate
        if keeps_up and reader.can_test_speed and not (reader.is_blocked or reader.is_remote):
            return None  # the source forwards all that it receives, so the bottleneck is further up
        total, expected = self._total_rate(link, reader, now), self._expected_rate(link, reader, now)
        rate = max(min(total, link.rate / reader.share), 1.0)
        if reader.is_remote and not 0 < reader.upload_capacity < SIMILAR_RATIO * total:
            # Rates within a zone say nothing about the path between zones, which all sources there share.
            rate, expected = total, min(expected, ASSUMED_RATE)
        enough = expected / SLOW_RATIO
        if link.rate >= enough:
            self._slow_sources.pop(source, None)
        if rate >= enough or reader.remaining_bytes * (1 / rate - 1 / expected) < MIN_GAIN:
            return None
        if now > reported_at + RATE_WINDOW:
            slow_since = now
        self._slow_spells[source] = (slow_since, now)
        if (expected - rate) * (now - slow_since + RATE_WINDOW) < MIN_SHORTFALL:
            return None
        # Replacing a lease holder costs a registry copy, and a moderate rate may only be TCP's slow start.
        is_moderate = link.registry_rate and link.upload_rate >= ASSUMED_RATE / SLOW_RATIO
        if is_moderate and now < slow_since + RATE_WINDOW:
            return None
        found = self._blame(source, link, reader, enough=enough, total=total, now=now)
        if found is Bottleneck.READER:
            self._slow_download = (now, total)
        elif found is not None:
            self._slow_sources[source] = (now, max(link.upload_rate, link.rate))
        return found

    def _total_rate(self, link: LinkReport, reader: ReaderState, now: float) -> float:
        """Return this node's current download rate from all sources."""
        # In front of a slow containerd, the link also fills tens of megabytes of socket buffers.
        delivered = reader.write_rate if reader.is_blocked and reader.write_rate else link.rate
        written = self.download.rate(now) or self._sustained_download.rate(now)  # 0 between slow writes
        return max(written, delivered, 1.0)

    def _expected_rate(self, link: LinkReport, reader: ReaderState, now: float) -> float:
        """Return the expected download rate from a peer, in bytes/s, based on both nodes' earlier rates."""
        is_from_root = reader.is_from_holder or link.registry_rate
        # When many nodes pull at once, a needless change of source delays the other nodes. The reader then
        # waits for a speed test instead of assuming a rate.
        is_in_herd = (
            reader.is_relaying or reader.share < 1 or link.registry_rate or link.saturated_readers > 1
        )
        may_assume = reader.is_blocked or not (is_in_herd and reader.can_test_speed)
        return max(
            link.peak_upload_rate,
            link.download_rate if may_assume or link.registry_rate or not reader.is_from_holder else 0.0,
            ASSUMED_RATE if may_assume and is_from_root else 0.0,
            0.0 if reader.is_blocked else self._best_download.rate(now),
        )

    def _blame(
        self, source: str, link: LinkReport, reader: ReaderState, *, enough: float, total: float, now: float
    ) -> Bottleneck | None:
        is_shared = link.saturated_readers > 1 and link.upload_rate >= min(enough, ASSUMED_RATE)
        if is_shared and reader.is_blocked and SLOW_RATIO * total > link.fair_rate:
            return None  # containerd limits this reader, but the source's other readers are no faster
        is_reader_fast = self.recent_download.rate(now) >= enough
        is_outrun = (
            link.fair_rate >= SLOW_RATIO * total and link.peak_upload_rate >= enough and not is_reader_fast
        )
        suspects = sum(
            self.measured_rate(name, now) < enough for name in self._slow_sources if name != source
        )
        was_fast = self._best_download.rate(now) >= enough
        if is_outrun or suspects >= MAX_SUSPECTS + was_fast:
            self._slow_sources.clear()
            self._proven_slow_until = now + RECHECK_INTERVAL
        if reader.is_blocked or now < self._proven_slow_until:
            return Bottleneck.READER if total < enough else None
        if max(link.upload_rate, link.rate) >= enough:
            return None  # the source is fast, but many readers share it
        can_do_better = self.can_do_better(link.upload_rate, reader.upload_capacity, now)
        if (
            can_do_better
            and link.peak_upload_rate < enough
            and (link.saturated_readers > 1 or (is_reader_fast and not suspects))
        ):
            return Bottleneck.SOURCE
        # Without evidence, a relaying node blames itself once and becomes a leaf. Its reader then reads from
        # the same source, which shows whether that source is slow.
        is_known = link.saturated_readers > 1 or source in self.slow_sources(now)
        is_untested = not (is_known and can_do_better) or link.peak_upload_rate >= enough
        if reader.is_relaying and total < enough and is_untested and not self.is_slow(now):
            return Bottleneck.READER
        return Bottleneck.UNKNOWN if can_do_better else None

    def can_do_better(self, rate: float, upload_capacity: float, now: float) -> bool:
        """Return whether this node's link might allow downloads much faster than `rate` bytes/s.

        If not, switching peers would not help. The link's speed is estimated from past downloads and from
        `upload_capacity`, this node's highest measured upload rate (0 if unknown).
        """
        return not upload_capacity or max(upload_capacity, self._best_download.rate(now)) > SLOW_RATIO * rate

    def blamed_by_reader(self, upload_rate: float, now: float) -> None:
        """Record that a peer downloading from this node reported this node's uploads as slow."""
        self._slow_upload = (now, upload_rate)

    def mark_source_slow(self, source: str, upload_rate: float, now: float) -> None:
        """Record that the peer `source` is slow, so that this node avoids downloading from it.

        `upload_rate` is the peer's measured upload rate in bytes/s, or 0 if there is no measurement.
        """
        if upload_rate or self.measured_rate(source, now) == math.inf:
            self._slow_sources[source] = (now, upload_rate or math.inf)

    def slow_upload_rate(self, now: float) -> float:
        """Return this node's upload rate, in bytes/s, from when a peer last reported slow uploads.

        Return 0 if there is no recent report.
        """
        at, rate = self._slow_upload
        return rate if now < at + RECENT else 0.0

    def is_slow(self, now: float) -> bool:
        """Return whether this node's recent transfers were too slow for it to relay blobs to peers."""
        return now < max(self._slow_download[0], self._slow_upload[0]) + MEMORY

    def slow_sources(self, now: float) -> list[str]:
        """Return the names of the peers to avoid downloading from, because they were recently slow.

        A peer that was measured as slow is listed for `MEMORY` seconds. A peer that reported itself as slow
        is listed for only `RECENT` seconds, because the nodes that assign peers to downloads get that report
        too.
        """
        return [
            name
            for name, (at, rate) in self._slow_sources.items()
            if now < at + (RECENT if rate == math.inf else MEMORY)
        ]

    def measured_rate(self, source: str, now: float, *, max_age: float = RECENT) -> float:
        """Return a slow peer's upload rate if measured in the last `max_age` seconds, or else infinity."""
        at, rate = self._slow_sources.get(source, (-math.inf, 0.0))
        return rate if now < at + max_age else math.inf
