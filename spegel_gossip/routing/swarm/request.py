"""The state of one blob request from containerd: its progress, the peers that failed, and the next step."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.digest import Digest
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
    """Respond 404, so that containerd fetches the blob from the upstream registry.

    This node has no lease (the right to fetch a blob for the cluster), so other nodes may fetch it too.
    """

    YIELD_SLOT = "yield slot"
    """End the response early, so that containerd can start another download and retry this one later.

    containerd has a fixed number of slots for concurrent downloads, and each open response occupies one.
    """

    SEARCH = "search"
    """Search for a peer that has the whole blob.

    This is the fallback when none of the nodes that coordinate the blob's downloads responds.
    """


class Fault(Enum):
    """Why a download from a peer stopped.

    After UNREACHABLE, MISSING or USELESS, the download does not use that peer again.
    """

    UNREACHABLE = "unreachable"
    MISSING = "missing"
    USELESS = "useless"

    SILENT = "silent"
    """The peer sent little or no data.

    The peer may still be downloading the blob and be waiting for data itself, so it can be tried again.
    """

    NONE = "none"
    """The peer did not fail: it was busy, or this node chose to switch. It may be used again."""


@dataclass(frozen=True, slots=True)
class Source:
    """The peer from which this node downloads a blob."""

    name: str
    size: int
    """The blob's size; 0 if unknown."""
    stamp: int
    """This node's sequence number among the nodes that are downloading the blob.

    Two nodes must not download the blob from each other. If both have the same number of bytes, only the node
    with the lower sequence number may be the sender.
    """
    stall_timeout: float | None
    """Seconds to wait for data before the peer counts as stalled.

    Set only if the peer is still downloading the blob itself. None if the peer has the whole blob.
    """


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
        """What the mirror does next; None while it waits to be told where to download the blob from."""

        self.source: Source | None = None
        self.lease_request: LeaseRequest | None = None
        """The latest query that asked the cluster where to download this blob from.

        The response may name a peer, or grant a lease (the right to fetch the blob from the registry).
        """

        self.next_request_at = -math.inf
        """The earliest time to ask the cluster again which peer to download from.

        The delay prevents a busy loop when one peer after another fails.
        """

        self.check_at = math.inf
        """The time at which to check whether this request should end to make room for another download.

        containerd runs only a few downloads at once. A request that is waiting for data can therefore block a
        more urgent one.
        """

        self.is_deferred = False
        """Whether this node is waiting to pass a network speed test before it fetches from the registry.

        The node that fetches a blob passes it on to the other nodes, so a slow node would delay them all.
        """

        self.may_lease = False
        """Whether this node may skip the speed test for a lease (the right to fetch from the registry).

        A node may be asked to test its network speed before it takes a lease. This flag is set when the wait
        for that test times out.
        """

        self.has_bytes = False
        self.registry: str | None = None
        """The upstream registry to fall back to if peers are slow; None if falling back is not allowed."""

        self.interrupt: Callable[[], None] = lambda: None
        """A callback that aborts the transfer from the current peer, so that the download can switch peers.

        The code that performs the transfer sets this callback.
        """

        self.retries = 0
        """How many times this download has retried switching away from a slow peer. Used for backoff."""

        self.attached_at = -math.inf
        self.is_blocked = False
        """Whether the transfer is limited by how fast containerd reads, rather than by the sending peer."""

        self.trickle_detector = TrickleDetector()
        self.failed: dict[int, None] = {}
        """The peers that failed to serve this blob and must not be tried again, as hashes of their names."""

        self._stalled: dict[int, None] = {}

    def source_failed(self, source: str, fault: Fault) -> None:
        """Record why the download from the peer named `source` stopped."""
        if fault is Fault.SILENT:
            self._stalled[name_hash(source)] = None
        elif fault is not Fault.NONE:
            self.failed[name_hash(source)] = None

    def need(self, *, missing_bytes: int = 0) -> FetchNeed:
        """Build the `FetchNeed` that this node sends to ask which peer to download the blob from.

        The result holds the download's progress and the peers that failed or stalled. Each stall is included
        in only one result.

        `missing_bytes` is how much of the image this node lacked when the pull began, or 0 if unknown.
        """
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
