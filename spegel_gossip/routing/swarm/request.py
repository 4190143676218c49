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
    """The mirror's next step in serving a blob request from containerd."""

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
    """The peer sent little or no data. It may be used again if it was itself waiting for data."""

    NONE = "none"
    """The peer did not fail: it was busy, or this node chose to switch. It may be used again."""


@dataclass(frozen=True, slots=True)
class Source:
    """The node that a request reads from."""

    name: str
    size: int
    """The blob's size; 0 if unknown."""
    stamp: int
    """This node's sequence number among the blob's downloaders, used to decide which node is ahead."""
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
        """The earliest time to request another source. It prevents a busy loop if sources keep failing."""

        self.check_at = math.inf
        """The time of the next check of whether this request blocks a more urgent containerd download."""

        self.is_deferred = False
        """Whether fetching the blob from the registry is postponed until this node passes a speed test."""

        self.may_lease = False
        """Whether the wait for a speed test has expired, so this node may fetch from the registry anyway.

        See `is_deferred`.
        """

        self.has_bytes = False
        self.registry: str | None = None
        """The upstream registry to fall back to if peers are slow; None if falling back is not allowed."""

        self.interrupt: Callable[[], None] = lambda: None
        """A callback, set by the I/O layer, that stops reading from the source and requests another."""

        self.retries = 0
        """How many times the request has retried getting a replacement for a slow peer. Used for backoff.

        The first attempt for each peer is not counted.
        """

        self.attached_at = -math.inf
        self.is_blocked = False
        """Whether the transfer is limited by how fast containerd reads, rather than by the sending peer."""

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
