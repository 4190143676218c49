"""Attributes each byte that the store writes to a peer or to the registry.

containerd reads from the registry directly, so the mirror cannot measure that traffic. It knows how far the
store has written each blob, and which byte ranges it relayed to containerd itself. Written bytes inside such
a range came from peers, and all others from the registry. The transfer code only names the peers.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.bounded import BoundedTable

REGISTRY: Final = ""
"""The source name of the upstream registry. Node names are never empty."""

UNNAMED_PEER: Final = "a peer"
"""The source name of relayed bytes that no transfer reported, such as a manifest from the mirror's cache."""

MAX_DOWNLOADS: Final = 4_096
"""At the limit, reports omit the oldest download."""
MAX_SOURCES: Final = 4_096
"""At the limit, reports omit the rate of the oldest source."""
MAX_RELAYS: Final = 16
"""Maximum number of relayed ranges remembered per blob."""

MAX_FAILURES: Final = 8
"""Maximum number of failed peers remembered per blob."""

RATE_WINDOW: Final = 3.0
"""The time constant, in seconds, of the moving average of a source's rate."""


class SourceKind(StrEnum):
    UPSTREAM = "upstream"
    COMPLETE = "complete"
    """A peer that had the whole blob."""

    PARTIAL = "partial"
    """A peer that was still downloading the blob."""


@dataclass(slots=True, eq=False)
class Relay:
    """The byte range of one response of the mirror. While it is open, `stop` is the promised end."""

    download: DownloadRecord
    start: int
    stop: int
    is_open: bool = True


@dataclass(slots=True, eq=False)
class DownloadRecord:
    digest: Digest
    requested_at: float | None = None
    """The time of the latest request. Bytes are counted only for requested blobs, which excludes imports."""

    started_at: float = math.inf
    """The time of the first request."""

    updated_at: float = -math.inf
    is_manifest: bool = False
    offset: int = 0
    size: int = 0
    """The blob's size, or 0 if unknown."""

    is_begun: bool = False
    """Whether the store was seen to begin the blob. It never does for a pull into another namespace."""

    is_stored: bool = False
    is_claimed: bool = False
    """Whether a finished pull includes this download. A blob that images share is counted for the first."""

    sources: Counter[str] = field(default_factory=Counter)
    kinds: Counter[SourceKind] = field(default_factory=Counter)
    latest_source: str | None = None
    failures: dict[str, str] = field(default_factory=dict)
    """Why each peer failed, by name."""

    trial: str = ""
    """Why the pull tried the registry instead of its peers, and the outcome."""

    gave_way: str = ""
    """Why the node waited for a faster one to download the blob."""

    relays: list[Relay] = field(default_factory=list)
    relayed_since: float = math.inf
    """When the client began to wait for the first bytes that the mirror has sent."""

    relayed_until: float = -math.inf
    """When the mirror last ended a response."""

    unnamed: int = 0
    """Relayed bytes that are written, but that no transfer has reported yet."""

    unwritten: Counter[tuple[str, SourceKind]] = field(default_factory=Counter)
    """Bytes that transfers have reported, but that are not written yet."""

    @property
    def is_relayed(self) -> bool:
        """Whether the mirror is sending the blob now."""
        return any(relay.is_open for relay in self.relays)

    @property
    def is_settled(self) -> bool:
        """Whether the byte counts are final."""
        return self.is_stored and not self.unnamed

    def relayed_bytes(self, start: int, stop: int) -> int:
        count = 0
        for relay in sorted(self.relays, key=lambda relay: relay.start):
            first = max(start, relay.start)
            last = min(stop, relay.stop)
            if first < last:
                count = count + last - first
                start = last
        return count


@dataclass(slots=True)
class RateMeter:
    """Measures the rate of one source, excluding the idle time between downloads."""

    total: int = 0
    recent_bytes: float = 0.0
    recent_seconds: float = 0.0
    updated_at: float = -math.inf

    def add(self, count: int, *, since: float, now: float) -> None:
        elapsed = now - max(since, self.updated_at)
        weight = math.exp(-elapsed / RATE_WINDOW)
        self.recent_bytes = self.recent_bytes * weight + count
        self.recent_seconds = self.recent_seconds * weight + elapsed
        self.total += count
        self.updated_at = now

    @property
    def rate(self) -> int:
        """Bytes per second over the last few seconds in which the source was in use."""
        return int(self.recent_bytes / self.recent_seconds) if self.recent_seconds else 0

    def is_recent(self, now: float) -> bool:
        return now - self.updated_at <= RATE_WINDOW


class DownloadListener:
    """Receives byte counts. The defaults do nothing."""

    def on_received(self, peer: str, count: int) -> None:
        """Handle bytes that a peer sent, whether or not the store writes them."""

    def on_counted(self, kind: SourceKind, count: int) -> None:
        """Handle bytes that were added to `Downloads.totals`."""


class Downloads:
    def __init__(self, listener: DownloadListener | None = None) -> None:
        self._listener = listener or DownloadListener()
        self._downloads: BoundedTable[Digest, DownloadRecord] = BoundedTable(MAX_DOWNLOADS)
        self._meters: BoundedTable[str, RateMeter] = BoundedTable(MAX_SOURCES)
        self.totals: Counter[SourceKind] = Counter()
        """The bytes counted since startup."""

    def get(self, digest: Digest) -> DownloadRecord | None:
        """Return the latest download of a blob, if the blob was requested."""
        download = self._downloads.get(digest)
        return None if download is None or download.requested_at is None else download

    def meter(self, source: str) -> RateMeter:
        return self._meters.get(source) or RateMeter()

    def by_source(self) -> dict[str, int]:
        """Return the bytes of blobs other than manifests since startup, by the name of their source."""
        return {source: meter.total for source, meter in self._meters.items()}

    def received(self, digest: Digest, peer: str, count: int, now: float, *, is_partial: bool) -> None:
        """Record bytes from a peer, before or after they are written, but before their response ends."""
        download = self._entry(digest)
        download.unwritten[peer, SourceKind.PARTIAL if is_partial else SourceKind.COMPLETE] += count
        self._name_senders(download, now)
        self._listener.on_received(peer, count)

    def take_unwritten(self, digest: Digest, size: int) -> Counter[str]:
        """Forget a blob, and return up to `size` bytes that peers sent for it without a request, by peer."""
        senders: Counter[str] = Counter()
        for (peer, _), count in self._downloads.pop(digest, DownloadRecord(digest)).unwritten.items():
            senders[peer] += min(count, size - senders.total())
        return senders

    def add_to_totals(self, kind: SourceKind, count: int) -> None:
        self.totals[kind] += count
        self._listener.on_counted(kind, count)

    def failed(self, digest: Digest, peer: str, reason: str) -> None:
        failures = self._entry(digest).failures
        if len(failures) < MAX_FAILURES:
            failures[peer] = reason

    def tried_registry(self, digest: Digest, why: str) -> None:
        self._entry(digest).trial = why

    def gave_way(self, digest: Digest, why: str) -> None:
        self._entry(digest).gave_way = why

    def requested(
        self, digest: Digest, now: float, *, start: int = 0, is_writing: bool = False
    ) -> DownloadRecord:
        """Record a request for a blob from offset `start`. `is_writing` is whether the store has begun it."""
        if self._entry(digest).is_stored:
            self.removed(digest)
        download = self._entry(digest)
        if download.requested_at is None:
            download.offset = start
            download.started_at = now
        elif not is_writing:
            download.offset = min(download.offset, start)
        if download.requested_at is not None:
            # The client has discarded whatever it was sent beyond `start`.
            for relay in download.relays:
                if not relay.is_open:
                    relay.stop = min(relay.stop, start)
        download.requested_at = download.updated_at = now
        download.is_begun |= is_writing
        return download

    def open_relay(self, digest: Digest, start: int, stop: int) -> Relay:
        download = self._entry(digest)
        if download.requested_at is not None:
            since = download.requested_at if start else download.started_at
            download.relayed_since = min(download.relayed_since, since)
        relay = Relay(download, start, stop)
        download.relays = [*download.relays, relay][-MAX_RELAYS:]
        return relay

    def close_relay(self, relay: Relay, sent: int, now: float) -> None:
        relay.stop = relay.start + sent
        relay.is_open = False
        relay.download.relayed_until = now
        self._name_senders(relay.download, now)

    def written(
        self, download: DownloadRecord, offset: int, size: int, now: float, *, is_stored: bool
    ) -> None:
        """Record how far the store has written a blob. A lower offset means that it has started over."""
        download.is_begun = True
        if download.is_stored:
            return
        if offset > download.offset:
            relayed = download.relayed_bytes(download.offset, offset)
            download.unnamed += relayed
            self._count(download, REGISTRY, SourceKind.UPSTREAM, offset - download.offset - relayed, now)
            download.updated_at = now
        download.offset = offset
        download.size = size
        download.is_stored = is_stored
        self._name_senders(download, now)

    def removed(self, digest: Digest) -> None:
        self._downloads.pop(digest, None)

    def _entry(self, digest: Digest) -> DownloadRecord:
        download = self._downloads[digest] = self._downloads.get(digest) or DownloadRecord(digest)
        return download

    def _name_senders(self, download: DownloadRecord, now: float) -> None:
        if not download.unnamed:
            return
        if download.is_stored and not download.is_relayed:
            download.unwritten[UNNAMED_PEER, SourceKind.COMPLETE] = download.unnamed
        for (peer, kind), reported in download.unwritten.items():
            count = min(reported, download.unnamed)
            download.unwritten[peer, kind] -= count
            download.unnamed -= count
            self._count(download, peer, kind, count, now)

    def _count(self, download: DownloadRecord, source: str, kind: SourceKind, count: int, now: float) -> None:
        if not count:
            return
        download.sources[source] += count
        download.kinds[kind] += count
        download.latest_source = source
        self.add_to_totals(kind, count)
        if not download.is_manifest and download.requested_at is not None:
            meter = self._meters[source] = self.meter(source)
            meter.add(count, since=download.requested_at, now=now)
