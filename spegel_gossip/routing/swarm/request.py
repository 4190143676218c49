"""One blob request from containerd: its progress, its failed sources and its next action."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.keys import pack_key
from spegel_gossip.routing.swarm.messages import MAX_FAILED_SOURCES, FetchNeed
from spegel_gossip.routing.swarm.stalls import TrickleDetector
from spegel_gossip.swim.names import name_hash

if TYPE_CHECKING:
    from spegel_gossip.routing.swarm.lease_request import LeaseRequest


class NextAction(Enum):
    """What the mirror does with a blob request once a ring owner has responded, or all have timed out."""

    READ = "read"
    """Read from `SwarmRequest.source`."""

    FETCH = "fetch"
    """Respond 404, so that containerd fetches the blob from upstream on behalf of the whole cluster."""

    FETCH_UNLEASED = "fetch unleased"
    """Respond 404, so that containerd fetches the blob from upstream, uncoordinated with other nodes."""

    YIELD_SLOT = "yield slot"
    """End the response early, so that containerd frees the download slot and retries."""

    SEARCH = "search"
    """Look for peers with a complete copy, because no ring owner responded."""


class Fault(Enum):
    """Why a request stopped reading from a source.

    After UNREACHABLE, MISSING or USELESS, the source is not used again for this blob.
    """

    UNREACHABLE = "unreachable"
    MISSING = "missing"
    USELESS = "useless"

    SILENT = "silent"
    """The source sent little or nothing. It is excluded only if it had more bytes to send."""

    NONE = "none"
    """The source was busy, or the reader chose to leave. The source may be assigned again."""


@dataclass(frozen=True, slots=True)
class Source:
    """The node that a request reads from."""

    name: str
    size: int
    """The blob's size; 0 if unknown."""
    stamp: int
    """The reader's sequence number among the nodes that receive the blob."""
    stall_timeout: float | None
    """Seconds without data before the peer counts as stalled; None if the peer has the whole blob."""


class SwarmRequest:
    """The state of one blob request from containerd: its progress, its source and the peers that failed."""

    def __init__(
        self, digest: Digest, *, offset: int = 0, total: int = 0, can_serve_partial: bool = True
    ) -> None:
        self.digest = digest
        self.key = pack_key(digest)
        self.offset = offset
        self.total = total
        self.can_serve_partial = can_serve_partial
        self.is_lease_only = False

        self.next_action: NextAction | None = None
        """What the mirror does next; None while a ring owner's response is pending."""

        self.source: Source | None = None
        self.lease_request: LeaseRequest | None = None
        """The current or most recent request to the blob's ring owners."""

        self.may_ask_at = -math.inf
        """The earliest time to request another source. It limits the rate when sources fail at once."""

        self.check_at = math.inf
        """When to check next whether a request without bytes must give up its download slot."""

        self.is_deferred = False
        """Whether the request leaves the fetch lease to other nodes, because no speed test has passed."""

        self.may_lease = False
        """Whether the request has stopped waiting for a speed test, and accepts the fetch lease."""

        self.has_bytes = False
        self.registry: str | None = None
        """The upstream registry to fall back to if peers are slow; None if falling back is not allowed."""

        self.interrupt: Callable[[], None] = lambda: None
        """A callback, set by the I/O layer, that stops reading from the source and requests another."""

        self.retries = 0
        """How many times the request asked again to leave a source that it had already reported as slow."""

        self.attached_at = -math.inf
        self.is_blocked = False
        """Whether the request has recently waited more for containerd than for its source."""

        self.trickle_detector = TrickleDetector()
        self.failed: dict[int, None] = {}
        """Name hashes of the sources that the request cannot use."""

        self._stalled: dict[int, None] = {}

    def source_failed(self, source: str, fault: Fault) -> None:
        """Record why a source was abandoned."""
        if fault is Fault.SILENT:
            self._stalled[name_hash(source)] = None
        elif fault is not Fault.NONE:
            self.failed[name_hash(source)] = None

    def need(self, *, missing_bytes: int = 0) -> FetchNeed:
        """Return the download state to send to the ring owner, and clear the list of stalled sources."""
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
