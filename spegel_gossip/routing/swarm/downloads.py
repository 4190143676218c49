"""Tracks this node's downloads, reports their progress, and releases leases that stall."""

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
"""containerd writes a growing blob in steps of this size."""

REPORT_INTERVAL: Final = 0.5
"""Seconds between progress reports. First bytes, leases and ends are reported at once."""

FINAL_REPORTS: Final = 2
"""How often the end of a download is reported, since a datagram may be lost."""

FIRST_STEP_TIMEOUT: Final = 10.0
"""Seconds allowed for a lease's first steps, per blob that shares the link, while nothing else grows."""

STALL_TIMEOUT: Final = 2.0
"""The minimum time allowed for three steps before a node releases its leases."""

SLOW_FACTOR: Final = 8.0
"""A lease or source that slows down by this factor counts as stalled."""

IDLE_TIMEOUT: Final = 600.0
"""Seconds of inactivity after which a download is forgotten. Committing 8 GB takes minutes."""

MAX_DOWNLOADS: Final = 512
"""Downloads tracked at once. containerd keeps abandoned ingests indefinitely."""


@dataclass(slots=True)
class Download:
    """One blob that containerd is ingesting."""

    digest: Digest
    offset: int
    total: int
    touched_at: float
    token: int = 0
    """The lease token; 0 for none."""
    leased_at: float = 0.0
    stamp: int = 0
    begun_at: int = 0
    """The offset at the first request, or when the lease was granted."""
    parent: str = ""
    """The source; empty for none."""
    decider: str = ""
    """The owner that assigned the source. It may no longer be an owner after a ring change."""
    state: ProgressState = ProgressState.ARRIVING
    final_reports: int = FINAL_REPORTS
    """How many more times its end or idle state is reported."""
    is_urgent: bool = False
    """Whether to report it before the next regular round."""
    steps: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=3))
    """The times of its latest steps under a lease, each with the total step count of all leases."""

    @property
    def is_open(self) -> bool:
        """Whether more bytes may arrive."""
        return self.state in {ProgressState.ARRIVING, ProgressState.IDLE}

    @property
    def has_lost(self) -> bool:
        """Whether its lease was released and has not recovered."""
        return bool(self.token) and self.state is ProgressState.IDLE

    @property
    def is_byteless(self) -> bool:
        """Whether nothing has arrived since the first request or the lease."""
        return self.is_open and self.offset <= self.begun_at

    @property
    def is_whole(self) -> bool:
        """Whether all bytes have arrived. Hashing and committing them can still take long."""
        return self.offset >= self.total > 0

    @property
    def is_fetched(self) -> bool:
        """Whether the blob is being fetched from the registry under a lease."""
        return bool(self.token) and self.state is ProgressState.ARRIVING

    @property
    def item(self) -> ProgressItem:
        """Its entry in a progress report."""
        parent = name_hash(self.parent) if self.parent else 0
        return ProgressItem(pack_key(self.digest), self.token, self.offset, self.total, self.state, parent)

    def arrives(self) -> None:
        """Mark it as active again."""
        self.state, self.final_reports = ProgressState.ARRIVING, FINAL_REPORTS


@dataclass(slots=True)
class RegistryLink:
    """Detects stalls on the link to the registry, which all of this node's leases share."""

    latest: deque[float] = field(default_factory=lambda: deque(maxlen=3))
    """The times of the latest steps of any lease."""
    pause: float = 0.0
    """The longest pause between two steps so far. A similar pause is not a stall."""
    count: int = 0
    """Steps of all leases."""
    fastest: float = math.inf
    """The best time for three steps, averaged over three steps of one lease because leases take turns."""

    def stepped(self, one: Download, now: float) -> None:
        """Record that a lease grew."""
        self.count += 1
        self.pause = max(self.pause, now - max(self.latest, default=now))
        self.latest.append(now)
        one.steps.append((now, self.count))
        since, count = one.steps[0]
        if len(one.steps) == one.steps.maxlen:
            self.fastest = min(self.fastest, 3 * (now - since) / (self.count - count))

    @property
    def patience(self) -> float:
        """Seconds that three steps may take."""
        return max(STALL_TIMEOUT, SLOW_FACTOR * self.fastest, 2 * self.pause)

    def has_stalled(self, now: float) -> bool:
        """Return whether the latest three steps took too long."""
        return now - min(self.latest, default=now) >= self.patience


@dataclass(frozen=True, slots=True)
class Report:
    """The downloads to report now. `Progress` describes the other fields."""

    sharing: int
    is_growing: bool
    downloads: tuple[Download, ...]


class Downloads:
    """The downloads for which an owner was asked."""

    def __init__(self) -> None:
        self._downloads: BoundedTable[Digest, Download] = BoundedTable(MAX_DOWNLOADS)
        self._round_at = 0.0
        self._has_grown = False
        self._grown_at = 0.0
        self._link = RegistryLink()

    # -- events ---------------------------------------------------------------------------------

    def asked(self, digest: Digest, *, offset: int, total: int, now: float) -> None:
        """Start to track a blob whose source was requested."""
        one = self._downloads.get(digest)
        if one is None or not one.is_open:
            one = Download(digest, offset, total, now, begun_at=offset)
        self._downloads[digest] = one
        one.arrives()
        one.touched_at, one.parent, one.token = now, "", 0
        one.offset, one.total = max(offset, one.offset), total or one.total

    def leased(self, digest: Digest, token: int, decider: str = "", *, now: float) -> None:
        """Record a lease and the owner that granted it."""
        one = self._coming(digest)
        if one is not None:
            if not self.leases():
                self._link = RegistryLink()  # the next registry may be a slower one
            one.arrives()
            one.token, one.decider, one.begun_at, one.parent = token, decider, one.offset, ""
            one.leased_at, one.is_urgent = now, True
            one.steps.clear()

    def attached(self, digest: Digest, stamp: int, decider: str = "", parent: str = "") -> None:
        """Record a source and the owner that assigned it."""
        one = self._coming(digest)
        if one is not None:
            one.arrives()
            one.token, one.stamp, one.decider, one.parent = 0, stamp, decider, parent
            one.is_urgent |= one.offset > 0  # the backup owner must learn the new parent

    def left(self, digest: Digest) -> None:
        """Record that a request ended early. A leased download continues regardless."""
        one = self._downloads.get(digest)
        if one is not None and one.is_open and not one.token:
            self._finish(one, ProgressState.IDLE)

    def changed(self, digest: Digest, *, offset: int, total: int, now: float) -> None:
        """Record a download's progress."""
        one = self._coming(digest)
        if one is None:
            return
        if offset > one.offset:
            if one.token and one.is_byteless and not self._growing():
                self._link.latest.clear()  # the link was idle, not stalled
            # A trickle does not revive a released lease.
            if not (one.has_lost and self._link.has_stalled(now)):
                is_resumed = one.state is not ProgressState.ARRIVING
                one.is_urgent |= one.offset == 0 or offset >= total > 0 or is_resumed
                one.arrives()
            if one.token:
                self._link.stepped(one, now)
            one.touched_at = now
            self._has_grown, self._grown_at = True, now
        one.offset, one.total = offset, total or one.total

    def ended(self, digest: Digest, *, is_done: bool) -> None:
        """Record that an ingest was committed or abandoned."""
        one = self._downloads.get(digest)
        if one is None or not one.is_open:
            return
        if is_done:
            one.offset = one.total = max(one.offset, one.total)
        self._finish(one, ProgressState.DONE if is_done else ProgressState.ENDED)

    def _finish(self, one: Download, state: ProgressState) -> None:
        one.state, one.parent, one.is_urgent, one.final_reports = state, "", True, FINAL_REPORTS

    def _coming(self, digest: Digest) -> Download | None:
        """Return a download unless it is done.

        The event that closes an ingest can arrive after the next pull has resumed it.
        """
        one = self._downloads.get(digest)
        return None if one is None or one.state is ProgressState.DONE else one

    # -- queries --------------------------------------------------------------------------------

    def get(self, digest: Digest) -> Download | None:
        """Return a blob's download, if it is tracked."""
        return self._downloads.get(digest)

    def place_of(self, digest: Digest) -> tuple[int, int]:
        """Return a download's offset and stamp."""
        one = self._downloads.get(digest)
        return (0, 0) if one is None else (one.offset, one.stamp)

    def is_given_up(self, digest: Digest, offset: int) -> bool:
        """Return whether readers should stop waiting for bytes beyond `offset`."""
        one = self._downloads.get(digest)
        if one is None:
            return False
        return (
            one.has_lost
            or one.state is ProgressState.ENDED
            or (one.state is ProgressState.IDLE and not offset)
        )

    # -- reports --------------------------------------------------------------------------------

    def leases(self) -> list[Download]:
        """Return the downloads with an active lease."""
        return [one for one in self._downloads.values() if one.is_fetched]

    def _growing(self) -> list[Download]:
        return [one for one in self.leases() if not (one.is_byteless or one.is_whole)]

    def arriving(self) -> list[Download]:
        """Return the unfinished downloads."""
        return [one for one in self._downloads.values() if one.is_open]

    def next_report_at(self) -> float | None:
        """Return when the next report is due, possibly in the past; None if there is nothing to report."""
        if not any(one.final_reports for one in self._downloads.values()):
            return None
        return 0.0 if any(one.is_urgent for one in self._downloads.values()) else self._round_at

    def report(self, now: float) -> Report | None:
        """Return the report that is due: all downloads in a regular round, otherwise the urgent ones."""
        is_round = now >= self._round_at
        everything = tuple(self._downloads.values())
        # Blobs that other nodes fetch for us share the registry's link too.
        sharing = sum(one.is_byteless or one.is_fetched for one in everything)
        if is_round:
            self._release_stalled(sharing, now)
        due = tuple(one for one in everything if one.is_urgent or (is_round and one.final_reports))
        if not due:
            return None
        report = Report(sharing, self._has_grown, due)
        if is_round:
            self._round_at, self._has_grown = now + REPORT_INTERVAL, False
        for one in due:
            one.is_urgent = False
            one.final_reports -= one.state is not ProgressState.ARRIVING
        for one in everything if is_round else due:
            # An abandoned download is kept, so that its readers learn that no more will come.
            is_over = one.state is ProgressState.DONE and not one.final_reports
            if is_over or one.touched_at + IDLE_TIMEOUT <= now:
                del self._downloads[one.digest]
        return report

    def _release_stalled(self, sharing: int, now: float) -> None:
        """Release all leases if the link has stalled, otherwise only those that make no progress.

        A lease without bytes may be queued for a slot, so it is kept while any download grows. So are all
        leases until the link's rate is known.
        """
        growing = self._growing()
        has_stalled = bool(growing) and self._link.has_stalled(now)
        for one in self.leases():
            if one.is_byteless or self._link.fastest == math.inf:
                quiet_since, patience = max(one.leased_at, self._grown_at), FIRST_STEP_TIMEOUT * sharing
            else:
                quiet_since, patience = one.touched_at, self._link.patience * len(growing)
            if not one.is_whole and (has_stalled or now - quiet_since >= patience):
                self._finish(one, ProgressState.IDLE)
