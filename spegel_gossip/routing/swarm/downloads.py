"""What arrives at this node: how far each blob is, what its owners must hear, and whether a lease gets on."""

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

REPORT_INTERVAL: Final = 0.5
"""Seconds between two reports of all that arrives; a first byte, a lease and an end are told at once."""

FINAL_REPORTS: Final = 2
"""Reports in which an end is told, since one may be lost."""

FIRST_STEP_TIMEOUT: Final = 10.0
"""Seconds a lease has for its first steps, for each blob that shares the line, while nothing else grows."""

STALL_TIMEOUT: Final = 2.0
"""Seconds for three steps of a node's leases, at least, before they are given back."""

SLOW_FACTOR: Final = 8.0
"""As many times slower than before, what comes is as good as nothing: under a lease, and from a source."""

IDLE_TIMEOUT: Final = 600.0
"""Seconds without growth or request after which nothing more is reported: 8 GB take minutes to commit."""

MAX_DOWNLOADS: Final = 512
"""Blobs followed at once; containerd fetches a few at a time, and forgets none of its ingests."""


@dataclass(slots=True)
class Download:
    """One blob that arrives here."""

    digest: Digest
    offset: int
    total: int
    touched_at: float
    token: int = 0
    """Of the lease under which it comes from the registry; 0 for none."""
    leased_at: float = 0.0
    stamp: int = 0
    begun_at: int = 0
    """Bytes that were here when it was first asked for, or leased."""
    parent: str = ""
    """The node that it is read from; empty for none."""
    decider: str = ""
    """The owner who named it, which may be another than those whom the ring makes owners now."""
    state: ProgressState = ProgressState.ARRIVING
    final_reports: int = FINAL_REPORTS
    """How often its end, or that nobody sends it, is still to be told."""
    is_urgent: bool = False
    """Whether its owners are to hear of it at once."""
    steps: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=3))
    """When it last grew under its lease, and how many steps all leases had got by then."""

    @property
    def is_open(self) -> bool:
        """Whether more of it may come."""
        return self.state in {ProgressState.ARRIVING, ProgressState.IDLE}

    @property
    def has_lost(self) -> bool:
        """Whether its lease was given back, and nothing has come since, or too little."""
        return bool(self.token) and self.state is ProgressState.IDLE

    @property
    def is_byteless(self) -> bool:
        """Whether nothing came of it since it was first asked for, or leased."""
        return self.is_open and self.offset <= self.begun_at

    @property
    def is_whole(self) -> bool:
        """Whether all bytes are here; to hash, commit and sync them may take any time."""
        return self.offset >= self.total > 0

    @property
    def is_fetched(self) -> bool:
        """Whether it comes from the registry under a lease."""
        return bool(self.token) and self.state is ProgressState.ARRIVING

    @property
    def item(self) -> ProgressItem:
        """It, as its owners are told of it."""
        parent = name_hash(self.parent) if self.parent else 0
        return ProgressItem(pack_key(self.digest), self.token, self.offset, self.total, self.state, parent)

    def arrives(self) -> None:
        """Count it among what comes here, whatever was said of it."""
        self.state, self.final_reports = ProgressState.ARRIVING, FINAL_REPORTS


@dataclass(slots=True)
class Line:
    """This node's line to the registry, which its leases share."""

    latest: deque[float] = field(default_factory=lambda: deque(maxlen=3))
    """When anything last grew under a lease."""
    pause: float = 0.0
    """Seconds between two steps, at most: who waits that long again need not lose its leases."""
    count: int = 0
    """Steps that all leases got."""
    fastest: float = math.inf
    """Seconds that three steps took, at best; over three steps of one lease, since leases may take turns."""

    def stepped(self, one: Download, now: float) -> None:
        """Take in that a lease grew."""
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
        """Return whether the latest three steps took longer."""
        return now - min(self.latest, default=now) >= self.patience


@dataclass(frozen=True, slots=True)
class Report:
    """What the owners are to be told now."""

    sharing: int
    """Blobs that share this node's line to the registry; for owners of releases that judge leases by it."""
    is_growing: bool
    """The same."""
    downloads: tuple[Download, ...]


class Downloads:
    """All blobs that arrive here and whose owners were asked about them."""

    def __init__(self) -> None:
        self._downloads: BoundedTable[Digest, Download] = BoundedTable(MAX_DOWNLOADS)
        self._round_at = 0.0
        self._has_grown = False
        self._grown_at = 0.0
        self._line = Line()

    # -- what happens -------------------------------------------------------------------------

    def asked(self, digest: Digest, *, offset: int, total: int, now: float) -> None:
        """Follow a blob from now on: its owner was asked for a source."""
        one = self._downloads.get(digest)
        if one is None or not one.is_open:
            one = Download(digest, offset, total, now, begun_at=offset)
        self._downloads[digest] = one
        one.arrives()
        one.touched_at, one.parent, one.token = now, "", 0
        one.offset, one.total = max(offset, one.offset), total or one.total

    def leased(self, digest: Digest, token: int, decider: str = "", *, now: float) -> None:
        """Take in that this node fetches a blob from the registry from now on, and who said so."""
        one = self._coming(digest)
        if one is not None:
            if not self.leases():
                self._line = Line()  # the next registry may be a slower one
            one.arrives()
            one.token, one.decider, one.begun_at, one.parent = token, decider, one.offset, ""
            one.leased_at, one.is_urgent = now, True
            one.steps.clear()

    def attached(self, digest: Digest, stamp: int, decider: str = "", parent: str = "") -> None:
        """Take in that this node reads a blob from another one, and who said so."""
        one = self._coming(digest)
        if one is not None:
            one.arrives()
            one.token, one.stamp, one.decider, one.parent = 0, stamp, decider, parent
            one.is_urgent |= one.offset > 0  # whoever is asked next must know by whom its bytes come now

    def left(self, digest: Digest) -> None:
        """Take in that a blob's request ended early; what the registry sends comes all the same."""
        one = self._downloads.get(digest)
        if one is not None and one.is_open and not one.token:
            self._tell_end(one, ProgressState.IDLE)

    def changed(self, digest: Digest, *, offset: int, total: int, now: float) -> None:
        """Take in how far a blob is."""
        one = self._coming(digest)
        if one is None:
            return
        if offset > one.offset:
            if one.token and one.is_byteless and not self._growing():
                self._line.latest.clear()  # nobody waited for anything meanwhile
            # What drips in after a lease was given back is too little to wait for.
            if not (one.has_lost and self._line.has_stalled(now)):
                is_resumed = one.state is not ProgressState.ARRIVING
                one.is_urgent |= one.offset == 0 or offset >= total > 0 or is_resumed
                one.arrives()
            if one.token:
                self._line.stepped(one, now)
            one.touched_at = now
            self._has_grown, self._grown_at = True, now
        one.offset, one.total = offset, total or one.total

    def ended(self, digest: Digest, *, is_done: bool) -> None:
        """Take in that a blob is held, or that its ingest is gone without that."""
        one = self._downloads.get(digest)
        if one is None or not one.is_open:
            return
        if is_done:
            one.offset = one.total = max(one.offset, one.total)
        self._tell_end(one, ProgressState.DONE if is_done else ProgressState.ENDED)

    def _tell_end(self, one: Download, state: ProgressState) -> None:
        one.state, one.parent, one.is_urgent, one.final_reports = state, "", True, FINAL_REPORTS

    def _coming(self, digest: Digest) -> Download | None:
        """Return a blob of which more may come.

        That its writer closed it may be heard of after the next pull has begun to go on with it.
        """
        one = self._downloads.get(digest)
        return None if one is None or one.state is ProgressState.DONE else one

    # -- what others read here ----------------------------------------------------------------

    def get(self, digest: Digest) -> Download | None:
        """Return a blob's download, if it is tracked."""
        return self._downloads.get(digest)

    def place_of(self, digest: Digest) -> tuple[int, int]:
        """Return how many bytes of a blob are here, and this node's stamp among its receivers."""
        one = self._downloads.get(digest)
        return (0, 0) if one is None else (one.offset, one.stamp)

    def is_given_up(self, digest: Digest, offset: int) -> bool:
        """Return whether nobody need wait for more of a blob than so many bytes: its pull ended, or waits."""
        one = self._downloads.get(digest)
        if one is None:
            return False
        return (
            one.has_lost
            or one.state is ProgressState.ENDED
            or (one.state is ProgressState.IDLE and not offset)
        )

    # -- what the owners hear -----------------------------------------------------------------

    def leases(self) -> list[Download]:
        """Return what comes from the registry under a lease."""
        return [one for one in self._downloads.values() if one.is_fetched]

    def _growing(self) -> list[Download]:
        return [one for one in self.leases() if not (one.is_byteless or one.is_whole)]

    def arriving(self) -> list[Download]:
        """Return the blobs of which more may come here."""
        return [one for one in self._downloads.values() if one.is_open]

    def next_report_at(self) -> float | None:
        """Return when the owners are to be told, in the past for at once; None while nothing arrives."""
        if not any(one.final_reports for one in self._downloads.values()):
            return None
        return 0.0 if any(one.is_urgent for one in self._downloads.values()) else self._round_at

    def report(self, now: float) -> Report | None:
        """Return what is to be told by `now`, if anything is: all, or between two rounds the news alone."""
        is_round = now >= self._round_at
        everything = tuple(self._downloads.values())
        # Not only our leases: what we wait for is fetched by others over the same line.
        sharing = sum(one.is_byteless or one.is_fetched for one in everything)
        if is_round:
            self._give_back(sharing, now)
        told = tuple(one for one in everything if one.is_urgent or (is_round and one.final_reports))
        if not told:
            return None
        report = Report(sharing, self._has_grown, told)
        if is_round:
            self._round_at, self._has_grown = now + REPORT_INTERVAL, False
        for one in told:
            one.is_urgent = False
            one.final_reports -= one.state is not ProgressState.ARRIVING
        for one in everything if is_round else told:
            # One that ended is remembered for those who read what is here of it, and would wait for more.
            is_over = one.state is ProgressState.DONE and not one.final_reports
            if is_over or one.touched_at + IDLE_TIMEOUT <= now:
                del self._downloads[one.digest]
        return report

    def _give_back(self, sharing: int, now: float) -> None:
        """Give back all leases if the line has stalled, else those that get nothing: another may be better.

        One without a byte may wait for a slot. It is kept while anything grows here, and so are the first
        steps of a line, of which nobody knows yet how fast it is.
        """
        growing = self._growing()
        has_stalled = bool(growing) and self._line.has_stalled(now)
        for one in self.leases():
            if one.is_byteless or self._line.fastest == math.inf:
                quiet_since, patience = max(one.leased_at, self._grown_at), FIRST_STEP_TIMEOUT * sharing
            else:
                quiet_since, patience = one.touched_at, self._line.patience * len(growing)
            if not one.is_whole and (has_stalled or now - quiet_since >= patience):
                self._tell_end(one, ProgressState.IDLE)
