"""One request of containerd's for a blob: what it lacks, how its sources did, and what it does next."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.keys import pack_key
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL, SLOW_FACTOR, STALL_TIMEOUT
from spegel_gossip.routing.swarm.messages import MAX_FAILED_SOURCES, FetchNeed
from spegel_gossip.swim.names import name_hash

if TYPE_CHECKING:
    from spegel_gossip.routing.swarm.lease_request import LeaseRequest

NO_DRIP: Final = 4_000_000.0
"""Bytes a second that are enough, however fast it was before: a line that many share gives each a part."""


def stall_patience(depth: int) -> float:
    """Return the seconds without a byte after which a growing source at this depth is left.

    The one nearest to a fault acts first: the node with the lease, which tells so in its next report, and
    then those behind it, each half a report after the one before.
    """
    return STALL_TIMEOUT + REPORT_INTERVAL * (1 + min(depth, 32) / 2)


class NextAction(Enum):
    """What a request does, once an owner has decided or none is left."""

    READ = "read"
    """Read from `SwarmRequest.source`."""

    FETCH = "fetch"
    """Answer 404: containerd fetches it from the registry, for all."""

    FETCH_UNLEASED = "fetch unleased"
    """The same, and nobody knows of it."""

    YIELD_SLOT = "yield slot"
    """Answer 200, and end before the first byte: containerd asks again, and its slot is free meanwhile."""

    SEARCH = "search"
    """No owner answers: do as if there were no swarm."""


class Fault(Enum):
    """Why a source was abandoned. The first three exclude it for this blob."""

    UNREACHABLE = "unreachable"
    MISSING = "missing"
    USELESS = "useless"

    SILENT = "silent"
    """It sent nothing, or almost nothing. It is excluded only if it had more to send."""

    NONE = "none"
    """It is busy, or the reader moved on its own. The owner may assign it again."""


@dataclass(frozen=True, slots=True)
class Source:
    """The node that a request reads from."""

    name: str
    size: int
    """Bytes of the whole blob; 0 if nobody said."""
    stamp: int
    """The reader's place among those who receive the blob."""
    patience: float | None
    """Seconds without a byte after which it is left; None where it has the whole blob."""


class SwarmRequest:
    """One request, from its first question to its last byte."""

    def __init__(
        self, digest: Digest, *, offset: int = 0, total: int = 0, can_serve_partial: bool = True
    ) -> None:
        """Begin without a source.

        Args:
            digest: the blob
            offset: bytes that are here
            total: bytes in all; 0 if unknown
            can_serve_partial: whether nobody can read what is here before it is whole
        """
        self.digest = digest
        self.key = pack_key(digest)
        self.offset = offset
        self.total = total
        self.can_serve_partial = can_serve_partial
        self.is_lease_only = False
        """Its slot is wanted here: it takes a lease, and neither waits nor reads."""

        self.next_action: NextAction | None = None
        """What it does next; None while an owner is asked."""

        self.source: Source | None = None
        self.lease_request: LeaseRequest | None = None
        """Its present question, or the last one."""

        self.may_ask_at = -math.inf
        """When its owners may be asked next: sources may fail at once, one after the other."""

        self.check_at = math.inf
        """When it is to be looked whether it gives its slot back, while it has no byte."""

        self.has_bytes = False
        self.registry: str | None = None
        """The registry that confirmed the pull, if it may replace slow sources."""

        self.interrupt: Callable[[], None] = lambda: None
        """Set by the driver: stops reading from the current source and asks for another."""

        self.retries = 0
        """Attempts to leave a slow source that were made without new information."""

        self.attached_at = -math.inf
        self.starved_at = -math.inf
        """When the request last spent most of its time waiting for the source, not for containerd."""

        self.drip = Drip()
        self.failed: dict[int, None] = {}
        """Name hashes of the sources that are of no use to it."""

        self._stalled: dict[int, None] = {}

    def left(self, source: str, fault: Fault) -> None:
        """Take in that a source was left."""
        if fault is Fault.SILENT:
            self._stalled[name_hash(source)] = None
        elif fault is not Fault.NONE:
            self.failed[name_hash(source)] = None

    def need(self, *, missing_bytes: int = 0) -> FetchNeed:
        """Return what the owner is asked; of a source that stalled it hears once."""
        stalled, self._stalled = tuple(self._stalled), {}
        return FetchNeed(
            self.offset,
            self.total,
            failed=tuple(self.failed)[-MAX_FAILED_SOURCES:],
            stalled=stalled[-MAX_FAILED_SOURCES:],
            can_serve_partial=self.can_serve_partial,
            missing_bytes=missing_bytes,
            is_lease_only=self.is_lease_only,
        )


class Drip:
    """How far the growing sources of one request fall behind the rate at which its bytes came before.

    Bytes that drip in keep a request from ever being silent, and whoever reads would crawl with a node
    whose line is bad. Its owner knows whether another is better, and may name the same one again.
    """

    def __init__(self) -> None:
        """Know no rate: whatever drips in may be all that there is."""
        self._best = 0.0
        self._waited = 0.0
        self._moved = 0
        self._missing = 0.0
        """Seconds that are missing to what came before."""

    def begin(self) -> None:
        """Begin with a source, which is not judged by the one before it."""
        self._missing, self._waited, self._moved = 0.0, 0.0, 0

    def came(self, moved: int, *, waited: float, patience: float) -> bool:
        """Count what came; return whether the owner should be asked again.

        Args:
            moved: bytes since the last time
            waited: seconds for which the source was waited for since then
            patience: seconds of silence that the source may have
        """
        self._waited += waited
        self._moved += moved
        if self._waited >= REPORT_INTERVAL:  # less would tell of one step, which comes at any rate
            self._best = max(self._best, self._moved / self._waited)
            self._waited, self._moved = 0.0, 0
        enough = min(self._best / SLOW_FACTOR, NO_DRIP)
        self._missing = max(0.0, self._missing + waited - moved / enough) if enough else 0.0
        return self._missing >= patience
