"""Tracks this node's downloads, reports their progress, and releases leases that stall.

A lease is the right to fetch a blob from the registry on behalf of the cluster.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.keys import pack_key
from spegel_gossip.routing.swarm.messages import ProgressItem, ProgressState
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.bounded import BoundedTable

STEP_BYTES: Final = 1 << 20
"""containerd writes a blob to disk in chunks of this size. One such write is called a step."""

REPORT_INTERVAL: Final = 0.5
"""Seconds between a node's periodic reports of its download progress.

Important changes, such as the start or end of a download, are reported immediately.
"""

FINAL_REPORTS: Final = 2
"""How many times the end of a download is reported, since a datagram may be lost."""

FIRST_STEP_TIMEOUT: Final = 10.0
"""Seconds to wait for the first bytes from the registry before another node may take over the fetch.

Progress of any download on this node restarts the timeout. It is multiplied by the number of blobs that share
the link to the registry.
"""

STALL_TIMEOUT: Final = 2.0
"""The shortest stall timeout, in seconds. Slow links and long chains of peers get a longer one."""

SLOW_FACTOR: Final = 8.0
"""A download from the registry or a peer counts as stalled if it slows down by this factor."""

IDLE_TIMEOUT: Final = 600.0
"""Seconds of inactivity after which a download is no longer tracked.

The timeout is long because containerd can take minutes to commit a large blob.
"""

MAX_DOWNLOADS: Final = 512
"""The maximum number of tracked downloads. It is needed because containerd keeps abandoned ones."""


@dataclass(slots=True)
class Download:
    """The progress and source of one blob that the local containerd is downloading."""

    digest: Digest
    offset: int
    total: int
    touched_at: float
    token: int = 0
    """The id of this node's lease (permission to fetch the blob from upstream); 0 if it has none."""
    leased_at: float = 0.0
    stamp: int = 0
    start_offset: int = 0
    """The number of bytes already on disk when the download started, or last switched to the registry."""
    parent: str = ""
    """The name of the peer that the blob is read from; empty for none."""
    decider: str = ""
    """The name of the node that chose this download's source, and so must get its progress reports."""
    state: ProgressState = ProgressState.ARRIVING
    final_reports: int = FINAL_REPORTS
    """How many more times to report that the download stopped. Repeating it covers lost datagrams."""
    is_urgent: bool = False
    """Whether to report the download at once instead of in the next periodic report."""
    steps: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=3))
    """The last three disk writes of this blob's registry download, as (time, `RegistryLink.count`)."""

    @property
    def is_open(self) -> bool:
        """Whether the download can still receive bytes, because it is neither committed nor abandoned."""
        return self.state in {ProgressState.ARRIVING, ProgressState.IDLE}

    @property
    def has_released_lease(self) -> bool:
        """Whether this download from the registry has stalled, so that another node may take it over."""
        return bool(self.token) and self.state is ProgressState.IDLE

    @property
    def has_no_bytes(self) -> bool:
        """Whether the download is still open and has not advanced beyond `start_offset`."""
        return self.is_open and self.offset <= self.start_offset

    @property
    def is_whole(self) -> bool:
        """Whether all bytes have arrived. Hashing and committing them can still take long."""
        return self.offset >= self.total > 0

    @property
    def has_active_lease(self) -> bool:
        """Whether this node is fetching the blob from the upstream registry on behalf of the cluster."""
        return bool(self.token) and self.state is ProgressState.ARRIVING

    @property
    def item(self) -> ProgressItem:
        """The download's entry in a progress report."""
        parent = name_hash(self.parent) if self.parent else 0
        return ProgressItem(pack_key(self.digest), self.token, self.offset, self.total, self.state, parent)

    def mark_active(self) -> None:
        """Mark the download as active again."""
        self.state, self.final_reports = ProgressState.ARRIVING, FINAL_REPORTS


@dataclass(slots=True)
class RegistryLink:
    """Detects stalls on the network link that all of this node's downloads from upstream registries share."""

    latest: deque[float] = field(default_factory=lambda: deque(maxlen=3))
    """The times of the last three writes of any download from the registry."""
    pause: float = 0.0
    """The longest gap so far between two disk writes, in seconds. The stall timeout is at least double."""
    count: int = 0
    """The total number of chunks that containerd has written for downloads from the registry."""
    fastest: float = math.inf
    """The shortest time, in seconds, in which three chunks have arrived from the registry.

    Concurrent downloads take turns on the link, so each sample is averaged over a period in which one
    download wrote three chunks.
    """

    def record_write(self, download: Download, now: float) -> None:
        """Record that containerd wrote another chunk of a blob that it fetches from the registry."""
        self.count += 1
        self.pause = max(self.pause, now - max(self.latest, default=now))
        self.latest.append(now)
        download.steps.append((now, self.count))
        since, count = download.steps[0]
        if len(download.steps) == download.steps.maxlen:
            self.fastest = min(self.fastest, 3 * (now - since) / (self.count - count))

    @property
    def stall_timeout(self) -> float:
        """Seconds that three consecutive writes may take before the link counts as stalled."""
        return max(STALL_TIMEOUT, SLOW_FACTOR * self.fastest, 2 * self.pause)

    def has_stalled(self, now: float) -> bool:
        """Return whether the last three writes of registry data took longer than the stall timeout."""
        return now - min(self.latest, default=now) >= self.stall_timeout


@dataclass(frozen=True, slots=True)
class Report:
    """The contents of this node's next download progress report, which is sent as `Progress` messages."""

    sharing: int
    is_growing: bool
    downloads: tuple[Download, ...]


class Downloads:
    """Tracks the blobs that this node downloads through the swarm, and schedules their progress reports."""

    def __init__(self) -> None:
        self._downloads: BoundedTable[Digest, Download] = BoundedTable(MAX_DOWNLOADS)
        self._round_at = 0.0
        self._has_grown = False
        self._grown_at = 0.0
        self._link = RegistryLink()

    # -- events ---------------------------------------------------------------------------------

    def requested(self, digest: Digest, *, offset: int, total: int, now: float) -> None:
        """Start tracking a blob's download when this node requests a source for it."""
        download = self._downloads.get(digest)
        if download is None or not download.is_open:
            download = Download(digest, offset, total, now, start_offset=offset)
        self._downloads[digest] = download
        download.mark_active()
        download.touched_at, download.parent, download.token = now, "", 0
        download.offset, download.total = max(offset, download.offset), total or download.total

    def leased(self, digest: Digest, token: int, decider: str = "", *, now: float) -> None:
        """Record that the ring owner `decider` granted this node the lease to fetch a blob."""
        download = self._uncommitted(digest)
        if download is not None:
            if not self.leases():
                self._link = RegistryLink()  # the next registry may be a slower one
            download.mark_active()
            download.token, download.decider, download.start_offset, download.parent = (
                token,
                decider,
                download.offset,
                "",
            )
            download.leased_at, download.is_urgent = now, True
            download.steps.clear()

    def attached(self, digest: Digest, stamp: int, decider: str = "", parent: str = "") -> None:
        """Record that the ring owner `decider` assigned the peer `parent` as a blob's source."""
        download = self._uncommitted(digest)
        if download is not None:
            download.mark_active()
            download.token, download.stamp, download.decider, download.parent = 0, stamp, decider, parent
            download.is_urgent |= download.offset > 0  # the backup owner must learn the new parent

    def request_aborted(self, digest: Digest) -> None:
        """Mark a download as idle because containerd's request to the mirror ended early.

        A download with a lease is not changed, because containerd continues it from the registry.
        """
        download = self._downloads.get(digest)
        if download is not None and download.is_open and not download.token:
            self._finish(download, ProgressState.IDLE)

    def changed(self, digest: Digest, *, offset: int, total: int, now: float) -> None:
        """Record a download's progress."""
        download = self._uncommitted(digest)
        if download is None:
            return
        if offset > download.offset:
            if download.token and download.has_no_bytes and not self._growing():
                self._link.latest.clear()  # the link was idle, not stalled
            # A released lease becomes valid again only when the link's rate has recovered.
            if not (download.has_released_lease and self._link.has_stalled(now)):
                is_resumed = download.state is not ProgressState.ARRIVING
                download.is_urgent |= download.offset == 0 or offset >= total > 0 or is_resumed
                download.mark_active()
            if download.token:
                self._link.record_write(download, now)
            download.touched_at = now
            self._has_grown, self._grown_at = True, now
        download.offset, download.total = offset, total or download.total

    def ended(self, digest: Digest, *, is_done: bool) -> None:
        """Record that containerd committed a blob (`is_done`) or abandoned its download."""
        download = self._downloads.get(digest)
        if download is None or not download.is_open:
            return
        if is_done:
            download.offset = download.total = max(download.offset, download.total)
        self._finish(download, ProgressState.DONE if is_done else ProgressState.ENDED)

    def _finish(self, download: Download, state: ProgressState) -> None:
        download.state, download.parent, download.is_urgent, download.final_reports = (
            state,
            "",
            True,
            FINAL_REPORTS,
        )

    def _uncommitted(self, digest: Digest) -> Download | None:
        """Return a blob's download, or None if it is untracked or already committed.

        Abandoned downloads are returned too, because the event that closes an ingest can arrive after the
        next pull has resumed it.
        """
        download = self._downloads.get(digest)
        return None if download is None or download.state is ProgressState.DONE else download

    # -- queries --------------------------------------------------------------------------------

    def get(self, digest: Digest) -> Download | None:
        """Return a blob's download, if it is tracked."""
        return self._downloads.get(digest)

    def position_of(self, digest: Digest) -> tuple[int, int]:
        """Return how many bytes of a blob this node has, and its sequence number among the downloaders.

        Comparing these pairs shows which of two nodes is ahead, and so may serve the other.
        """
        download = self._downloads.get(digest)
        return (0, 0) if download is None else (download.offset, download.stamp)

    def is_abandoned(self, digest: Digest, offset: int) -> bool:
        """Return whether a download was abandoned, so peers should not wait for bytes beyond `offset`."""
        download = self._downloads.get(digest)
        if download is None:
            return False
        return (
            download.has_released_lease
            or download.state is ProgressState.ENDED
            or (download.state is ProgressState.IDLE and not offset)
        )

    # -- reports --------------------------------------------------------------------------------

    def leases(self) -> list[Download]:
        """Return the downloads that this node is fetching from upstream on behalf of the cluster."""
        return [download for download in self._downloads.values() if download.has_active_lease]

    def is_link_busy(self) -> bool:
        """Return whether a blob of 1 MiB or more is arriving, from a peer or from the registry."""
        return any(
            (download.has_active_lease or download.parent)
            and download.total >= STEP_BYTES
            and not download.is_whole
            for download in self._downloads.values()
        )

    def _growing(self) -> list[Download]:
        return [download for download in self.leases() if not (download.has_no_bytes or download.is_whole)]

    def arriving(self) -> list[Download]:
        """Return the unfinished downloads."""
        return [download for download in self._downloads.values() if download.is_open]

    def next_report_at(self) -> float | None:
        """Return when the next report is due, possibly in the past; None if there is nothing to report."""
        if not any(download.final_reports for download in self._downloads.values()):
            return None
        return 0.0 if any(download.is_urgent for download in self._downloads.values()) else self._round_at

    def report(self, now: float) -> Report | None:
        """Return the progress report that is due, or None.

        A periodic report covers all downloads. Between periodic reports, only urgent changes are reported.
        """
        is_round = now >= self._round_at
        tracked = tuple(self._downloads.values())
        # Blobs that other nodes fetch for us share the registry's link too.
        sharing = sum(download.has_no_bytes or download.has_active_lease for download in tracked)
        if is_round:
            self._release_stalled(sharing, now)
        due = tuple(
            download for download in tracked if download.is_urgent or (is_round and download.final_reports)
        )
        if not due:
            return None
        report = Report(sharing, self._has_grown, due)
        if is_round:
            self._round_at, self._has_grown = now + REPORT_INTERVAL, False
        for download in due:
            download.is_urgent = False
            download.final_reports -= download.state is not ProgressState.ARRIVING
        for download in tracked if is_round else due:
            # An abandoned download is kept, so that its readers learn that no more will come.
            is_over = download.state is ProgressState.DONE and not download.final_reports
            if is_over or download.touched_at + IDLE_TIMEOUT <= now:
                del self._downloads[download.digest]
        return report

    def _release_stalled(self, sharing: int, now: float) -> None:
        """Give up the fetch leases of stalled registry downloads, so that other nodes can take over.

        If the link to the registry has stalled, all leases are released. Otherwise each download has its own
        timeout.

        A download without bytes may just be queued in containerd, so progress of any other download restarts
        its timeout. Until the link's rate is known, that applies to every download.
        """
        growing = self._growing()
        has_stalled = bool(growing) and self._link.has_stalled(now)
        for download in self.leases():
            if download.has_no_bytes or self._link.fastest == math.inf:
                quiet_since, timeout = max(download.leased_at, self._grown_at), FIRST_STEP_TIMEOUT * sharing
            else:
                quiet_since, timeout = download.touched_at, self._link.stall_timeout * len(growing)
            if not download.is_whole and (has_stalled or now - quiet_since >= timeout):
                self._finish(download, ProgressState.IDLE)
