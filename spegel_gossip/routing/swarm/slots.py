"""Tracks this node's leases, and keeps other requests from blocking them in containerd's queue.

containerd runs three downloads at once, each in a *slot*. After the mirror's 404, the request to the
registry joins the end of the queue. Two nodes would deadlock if each filled its slots with requests that
wait for the other's leases. A response that ends early frees its slot, and containerd requests the rest
later.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.fetch import Fetch
from spegel_gossip.util.bounded import BoundedTable

SLOTS: Final = 3

STEP_BYTES: Final = 1 << 20
"""containerd writes a blob in steps of this size, so a slower download shows no progress in between."""

QUEUE_TIMEOUT: Final = 0.3
"""Seconds without a byte after which a lease counts as waiting for a slot."""

MAX_EMPTY_RESPONSES: Final = 2
"""Maximum number of responses without a byte in a row. containerd fails the pull after the fourth."""

MAX_BLOBS: Final = 1_024
"""Maximum number of blobs for which a node remembers a lease or an early end."""


@dataclass(slots=True, kw_only=True)
class Lease:
    """This node's download of a blob from the registry."""

    fetch: Fetch
    """The request that got the lease."""

    offset: int
    queued_at: float
    """When the download last joined containerd's queue."""

    is_announced: bool
    """Whether containerd has had its 404. A response that has begun must end first."""

    is_active: bool = True

    @property
    def has_bytes(self) -> bool:
        return self.offset > self.fetch.offset

    @property
    def is_unfinished(self) -> bool:
        return self.is_active and self.offset < self.fetch.size


class Slots:
    def __init__(self, *, can_yield: bool) -> None:
        """`can_yield` tells whether the client asks again after a response without a byte."""
        self._can_yield = can_yield
        self.leases: BoundedTable[Digest, Lease] = BoundedTable(MAX_BLOBS)
        self._ended: BoundedTable[Digest, tuple[float, int]] = BoundedTable(MAX_BLOBS)
        """When a blob's request last stepped aside, and how many of its responses in a row were empty."""

        self.yields = 0

    def must_step_aside(self, fetch: Fetch, now: float) -> bool:
        """Return whether a request must end, because a lease is waiting for a slot here or on an origin."""
        ended_at, empty = self._ended.get(fetch.digest, (-math.inf, 0))
        if not self._can_yield or (empty >= MAX_EMPTY_RESPONSES and not fetch.has_bytes):
            return False
        if _waits_for_queue(fetch, now):
            return True
        # A request that stepped aside after a lease was queued is behind that lease.
        return any(ended_at < at <= now - QUEUE_TIMEOUT for at in self._queued_at())

    def must_fetch_itself(self, fetch: Fetch, now: float) -> bool:
        """Return whether to stop waiting for a manifest. A second copy costs less than a blocked slot."""
        return not fetch.sources and (_waits_for_queue(fetch, now) or bool(self._queued_at()))

    def is_queued(self, lease: Lease) -> bool:
        """Return whether a lease has no byte while containerd is busy with this node's other leases."""
        if lease.has_bytes:
            return False
        others = [other for other in self.leases.values() if other.is_unfinished and other is not lease]
        earlier = sum(other.queued_at < lease.queued_at for other in others)
        return earlier >= SLOTS or any(other.has_bytes for other in others)

    def stepped_aside(self, fetch: Fetch, now: float) -> None:
        _, empty = self._ended.get(fetch.digest, (0.0, 0))
        self._ended[fetch.digest] = now, 0 if fetch.has_bytes else empty + 1
        self.yields += 1

    def forget(self, digest: Digest) -> None:
        """Forget a blob's early ends, because its download is over."""
        self._ended.pop(digest, None)

    def _queued_at(self) -> list[float]:
        return [lease.queued_at for lease in self.leases.values() if lease.is_active and not lease.has_bytes]


def _waits_for_queue(fetch: Fetch, now: float) -> bool:
    return fetch.is_queued and not fetch.has_bytes and now >= fetch.started_at + QUEUE_TIMEOUT
