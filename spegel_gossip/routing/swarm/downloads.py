"""Tracks this node's downloads, reports their progress, and releases leases that stall.

A lease is the right to fetch a blob from the registry on behalf of the cluster.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.digest import Digest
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
"""Seconds to wait for a blob's first bytes from the registry before another node may fetch it instead.

The timeout is multiplied by the number of concurrent downloads, because they share the registry's bandwidth.
It restarts whenever any download on this node makes progress.
"""

STALL_TIMEOUT: Final = 2.0
"""Minimum seconds without progress before a download counts as stalled.

The timeout is longer on slow links, and when the blob is relayed through many peers.
"""

SLOW_FACTOR: Final = 8.0
"""A download counts as stalled when it becomes this many times slower than its best rate so far."""

IDLE_TIMEOUT: Final = 600.0
"""Seconds of inactivity after which a download is no longer tracked.

The timeout is long because containerd can take minutes to commit a large blob.
"""

MAX_DOWNLOADS: Final = 512
"""Maximum number of downloads tracked at once. Without a limit, abandoned downloads would pile up."""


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
    """The number of bytes of the blob that were already on disk when the download started.

    It is reset to the current offset when the download switches from a peer to the registry.
    """
    parent: str = ""
    """The name of the peer that the blob is read from; empty for none."""
    decider: str = ""
    """The name of the node that chose where to download this blob from. Progress is reported to that node."""
    state: ProgressState = ProgressState.ARRIVING
    final_reports: int = FINAL_REPORTS
    """How many more times to report that the download stopped. Repeating it covers lost datagrams."""
    is_urgent: bool = False
    """Whether to report the download at once instead of in the next periodic report."""
    steps: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=3))
    """Samples for measuring the registry's speed, taken at the last three disk writes of this blob.

    Each sample is (time, total number of chunks received from the registry for all blobs).
    """

    @property
    def is_open(self) -> bool:
        """Whether the download can still receive bytes, because it is neither committed nor abandoned."""
        return self.state in {ProgressState.ARRIVING, ProgressState.IDLE}

    @property
    def has_released_lease(self) -> bool:
        """Whether this node gave up its lease (its turn to fetch the blob from upstream) after a stall."""
        return bool(self.token) and self.state is ProgressState.IDLE

    @property
    def has_no_bytes(self) -> bool:
        """Whether the download is still waiting for its first new byte."""
        return self.is_open and self.offset <= self.start_offset

    @property
    def is_whole(self) -> bool:
        """Whether all bytes have arrived, even if containerd has not yet verified and stored the blob."""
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
        """Mark the download as in progress, even if it was idle or abandoned before."""
        self.state, self.final_reports = ProgressState.ARRIVING, FINAL_REPORTS


@dataclass(slots=True)
class RegistryLink:
    """Detects stalls on the network link that all of this node's downloads from upstream registries share."""

    latest: deque[float] = field(default_factory=lambda: deque(maxlen=3))
    """The times at which containerd wrote the last three chunks from the registry, across all blobs."""
    pause: float = 0.0
    """The longest gap so far between two chunks from the registry, in seconds.

    `stall_timeout` is at least twice this value.
    """
    count: int = 0
    """The total number of chunks that containerd has written for downloads from the registry."""
    fastest: float = math.inf
    """The shortest time, in seconds, that the link has needed per three 1 MiB chunks.

    Chunks of concurrent downloads arrive in bursts, so each measurement is an average over several writes.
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
        """Seconds in which the registry must deliver three 1 MiB chunks, or the link counts as stalled."""
        return max(STALL_TIMEOUT, SLOW_FACTOR * self.fastest, 2 * self.pause)

    def has_stalled(self, now: float) -> bool:
        """Return whether the registry has delivered fewer than three chunks in `stall_timeout` seconds."""
        return now - min(self.latest, default=now) >= self.stall_timeout


@dataclass(frozen=True, slots=True)
class Report:
    """A report that tells other nodes how far this node's blob downloads have progressed."""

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
        """Start tracking a blob's download when this node asks the cluster where to download it from."""
        download = self._downloads.get(digest)
        if download is None or not download.is_open:
            download = Download(digest, offset, total, now, start_offset=offset)
        self._downloads[digest] = download
        download.mark_active()
        download.touched_at, download.parent, download.token = now, "", 0
        download.offset, download.total = max(offset, download.offset), total or download.total

    def leased(self, digest: Digest, token: int, decider: str = "", *, now: float) -> None:
        """Record that the node `decider` chose this node to download a blob from the registry.

        This permission is called a lease, and `token` is its ID.
        """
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
        """Record that the node `decider` told this node to download a blob from the peer `parent`.

        `stamp` is a tie-breaker. If two nodes have equally many bytes, only the node with the lower stamp may
        send the blob to the other.
        """
        download = self._uncommitted(digest)
        if download is not None:
            download.mark_active()
            download.token, download.stamp, download.decider, download.parent = 0, stamp, decider, parent
            download.is_urgent |= download.offset > 0  # the backup owner must learn the new parent

    def request_aborted(self, digest: Digest) -> None:
        """Mark a download as idle because containerd's request to the mirror ended early.

        This does nothing if this node was chosen to fetch the blob from the registry, because containerd then
        continues the download without the mirror.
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
        """Return a blob's download, or None if it is untracked or containerd has finished storing the blob.

        Downloads marked as abandoned are returned too, because they may be running again. containerd can
        report an abandoned download late, after another pull has resumed it.
        """
        download = self._downloads.get(digest)
        return None if download is None or download.state is ProgressState.DONE else download

    # -- queries --------------------------------------------------------------------------------

    def get(self, digest: Digest) -> Download | None:
        """Return a blob's download, if it is tracked."""
        return self._downloads.get(digest)

    def position_of(self, digest: Digest) -> tuple[int, int]:
        """Return this node's progress on a blob, as (bytes downloaded, sequence number).

        A node may only relay a blob to nodes that are behind it. The sequence number breaks ties: of two
        nodes with the same byte count, the one with the lower number is ahead.
        """
        download = self._downloads.get(digest)
        return (0, 0) if download is None else (download.offset, download.stamp)

    def is_abandoned(self, digest: Digest, offset: int) -> bool:
        """Return whether this node's download of a blob has stopped, so peers should not wait for more data.

        `offset` is the number of bytes downloaded so far.
        """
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
        """Return whether this node is downloading a blob from a peer or the registry.

        Blobs smaller than 1 MiB are ignored.
        """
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
        """Let other nodes take over this node's stalled downloads from the registry.

        A download counts as stalled if it times out, or if the whole link to the registry has stalled.

        `sharing` is the number of concurrent downloads. It scales the timeout while the link's speed is
        unknown, and for downloads without data, which may still be queued in containerd.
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
