"""One request from containerd for a blob that this node lacks: its progress, its sources and its owner."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.messages import REPORT_INTERVAL
from spegel_gossip.routing.swarm.pieces import MIN_PIECE, Window, piece_size
from spegel_gossip.util.backoff import backoff

RESEND_INTERVAL: Final = 0.15
"""Seconds before a report is resent, until the owner has responded to the start or to a failure."""

MAX_UNANSWERED: Final = 4
"""How many reports in a row an owner may leave unanswered.

Counting reports instead of seconds keeps a pause of this process from looking like a failed owner.
"""

MAX_UNANSWERED_IF_BUSY: Final = 20
"""The same for a busy mirror: about 9 s, so that all three owners fit into containerd's wait of 30 s."""

FIRST_POLL: Final = 0.1
"""Seconds from the first deal to the next report. The interval doubles, because a herd forms at its start."""

STALL_TIMEOUT: Final = 2.0
STALL_FACTOR: Final = 4.0
"""A download has stalled after this many times its longest pause, and at least `STALL_TIMEOUT` seconds."""

FIRST_BYTE_TIMEOUT: Final = 10.0
"""Seconds after which a new origin without a byte has stalled. Three times as long if its lease is queued."""


class Ending(Enum):
    """Why a request ends before its last byte."""

    REGISTRY = auto()
    """containerd must fetch the rest from the registry."""

    STEP_ASIDE = auto()
    """containerd must use the download slot for another blob, and then ask again."""

    SEARCH = auto()
    """No owner responds, so the mirror must look for a holder by itself."""


class OwnerChoice:
    """Tracks which owner a request reports to, and when.

    The owners are asked in turn, and all but the one in charge decline. If all decline or stay silent, the
    first that responded must decide. Only one is asked at a time, because two could grant two leases.
    """

    def __init__(self, owners: Sequence[str]) -> None:
        self._untried = list(owners)
        self._declined: list[str] = []
        self.name = ""
        """The owner being asked. Empty once none is left."""

        self.must_decide = False
        self.advance()

    def advance(self, *, has_declined: bool = False) -> None:
        """Move on to the next owner."""
        if has_declined and not self.must_decide:
            self._declined.append(self.name)
        self.must_decide = not self._untried
        remaining = self._untried or self._declined
        self.name = remaining.pop(0) if remaining else ""
        self.due_at = -math.inf
        self._unanswered = self._deals = 0

    def is_silent(self, *, is_busy: bool) -> bool:
        return self._unanswered >= (MAX_UNANSWERED_IF_BUSY if is_busy else MAX_UNANSWERED)

    def hurry(self) -> None:
        """Report as often as at the start, because the owner has just failed as a source."""
        self._deals = 0

    def sent(self, now: float) -> None:
        self._unanswered += 1
        self.due_at = now + (
            REPORT_INTERVAL if self._deals or self._unanswered > MAX_UNANSWERED else RESEND_INTERVAL
        )

    def answered(self, now: float) -> None:
        self.due_at = now + backoff(self._deals, first=FIRST_POLL, longest=REPORT_INTERVAL)
        self._unanswered, self._deals = 0, self._deals + 1


@dataclass(slots=True, eq=False, kw_only=True)
class Fetch:
    """The state of one request. `SwarmNode` writes it, and the driver acts on it."""

    digest: Digest
    key: PackedKey
    size: int
    start: int
    offset: int
    """The number of the blob's bytes that containerd has, or has been sent."""

    started_at: float
    owner: OwnerChoice
    report_id: int = 0
    can_serve: bool = True
    is_manifest: bool = False
    registry: str | None = None
    """The registry that may replace slow origins, or None if none may."""

    lacks_registry: bool = False
    """Whether only peers can supply the blob, because the registry is down or lacks the image."""

    ending: Ending | None = None
    has_deal: bool = False
    sources: tuple[str, ...] = ()
    origins: tuple[str, ...] = ()
    past_origins: set[str] = field(default_factory=set)
    """Every origin that was dealt. Only a new one postpones giving up."""

    holders: tuple[str, ...] = ()
    is_queued: bool = False
    is_held: bool = False
    wants_lease: bool = False
    failed: dict[str, bool] = field(default_factory=dict)
    """The sources that have failed, and whether each would fail again."""

    window: Window | None = None
    """The pieces in memory, once the request reads pieces. Until then it streams from one of `holders`."""

    awaited: str | None = None
    """The holder whose stream is slower than containerd reads."""

    is_blocked: bool = False
    """Whether the request is waiting for containerd to read."""

    stored: int = 0
    """The number of bytes that containerd has written."""

    progress_at: float = 0.0
    """When a piece's worth of bytes last arrived, or a new origin was dealt."""

    is_starting: bool = True
    """Whether nothing has arrived since the latest new origin was dealt."""

    longest_gap: float = 0.0
    _uncounted: int = 0

    @property
    def is_small(self) -> bool:
        """Whether the blob is read only from a complete copy."""
        return self.is_manifest or self.size <= MIN_PIECE

    @property
    def has_bytes(self) -> bool:
        return self.offset > self.start

    @property
    def stall_timeout(self) -> float:
        if self.is_starting:
            return FIRST_BYTE_TIMEOUT * (3 if self.is_queued else 1)
        return max(STALL_TIMEOUT, STALL_FACTOR * self.longest_gap)

    def received(self, count: int, now: float) -> None:
        """Count new bytes from a peer."""
        self._uncounted += count
        if self._uncounted >= piece_size(self.size):
            self._uncounted, self.longest_gap = 0, max(self.longest_gap, now - self.progress_at)
            self.progress_at, self.is_starting = now, False

    def forgive(self) -> bool:
        """Give the sources that may have recovered another chance, and return whether there are any."""
        before, self.failed = self.failed, {name: True for name, is_final in self.failed.items() if is_final}
        return len(self.failed) < len(before)

    def awaited_sources(self) -> list[str]:
        """Return the sources that have bytes for this request, but have not delivered them yet."""
        if self.window is not None:
            return [name for name, link in self.window.links.items() if link.taking >= 0]
        return [] if self.awaited is None else [self.awaited]
