"""Tracks this node's leases, and keeps other requests from blocking them in containerd's queue.

containerd runs a few downloads at once, each in a *slot*. A redirected request keeps its slot. A lease joins
the end of the queue if the mirror cannot redirect, or if the response had already begun. Two nodes would
deadlock if each filled its slots with requests that wait for the other's leases. A response that ends early
frees its slot, and containerd requests the rest later. If that request fails, containerd drops its error and
reports a short read. So a response ends early only for a lease that may really lack a slot.
"""

import math
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.state import MAX_BLOBS, Ending, Fetch, Lease
from spegel_gossip.util.bounded import BoundedTable

DEFAULT_SLOTS: Final = 3
"""containerd's default. A pull that runs more downloads at once shows that there are more slots."""

QUEUE_TIMEOUT: Final = 0.3
"""Seconds after which a lease that has downloaded nothing counts as waiting for a slot."""

MAX_EMPTY_RESPONSES: Final = 2
"""Maximum number of responses without a byte in a row. containerd fails the pull after the fourth."""

HEADERS_AFTER: Final = 25.0
"""Seconds after which a response begins even without a byte. containerd waits only 30 s for the headers."""


class Slots:
    def __init__(self, *, can_yield: bool) -> None:
        """`can_yield` tells whether the client asks again after a response without a byte."""
        self._can_yield = can_yield
        self.leases: BoundedTable[Digest, Lease] = BoundedTable(MAX_BLOBS)
        self._ended: BoundedTable[Digest, tuple[float, int]] = BoundedTable(MAX_BLOBS)
        """For each blob: when its request last ended early, and how many responses in a row were empty."""

        self.yields = 0
        self._is_redirecting = False

    def declined(self, *, is_redirected: bool) -> None:
        """Record how the mirror has declined a download. It is likely to decline the next in the same way."""
        self._is_redirecting = is_redirected

    def ending_for(self, fetch: Fetch, now: float, *, trial: Lease | None, is_full: bool) -> Ending | None:
        """Return how a request must end to free its slot, or None if it may keep it.

        `trial` is the pull's trial, if any. `is_full` tells whether the mirror's requests fill all slots.
        """
        blocks_trial = trial is not None and is_full and self._blocks(fetch, trial)
        if fetch.is_manifest:
            must_end = blocks_trial or (fetch.has_deal and self._must_fetch_itself(fetch, now))
            return Ending.REGISTRY if must_end else None
        if not self._can_step_aside(fetch):
            return Ending.REGISTRY if blocks_trial else None
        must_end = fetch.has_deal and (blocks_trial or self._is_in_the_way(fetch, now, is_full=is_full))
        return Ending.STEP_ASIDE if must_end else None

    def _can_step_aside(self, fetch: Fetch) -> bool:
        _, empty = self._ended.get(fetch.digest, (0.0, 0))
        return self._can_yield and (empty < MAX_EMPTY_RESPONSES or fetch.has_bytes)

    def needs_headers(self, fetch: Fetch, now: float) -> bool:
        """Return whether to send a response's headers now, before its first byte has arrived.

        Such a response may end empty, so containerd must still tolerate another empty response. containerd
        also counts the early end of a response with bytes, so a request from offset 0 may end empty once
        more. A small blob never gets early headers: it may be a manifest, which must be checked first.
        """
        if fetch.has_bytes or fetch.is_small or now < fetch.started_at + HEADERS_AFTER:
            return False
        _, empty = self._ended.get(fetch.digest, (0.0, 0))
        limit = MAX_EMPTY_RESPONSES + 1 if fetch.start == 0 else MAX_EMPTY_RESPONSES
        return self._can_yield and empty < limit

    def _is_in_the_way(self, fetch: Fetch, now: float, *, is_full: bool) -> bool:
        """Return whether a request should end, because a lease is waiting for a slot here or on a peer.

        If the mirror's requests fill all slots (`is_full`), a redirected lease has lost its slot to an error.
        """
        overdue = (lease for lease in self.leases.values() if now >= lease.queued_at + QUEUE_TIMEOUT)
        queued = (lease for lease in overdue if is_full or not self._keeps_slot(lease))
        return _waits_for_queue(fetch, now) or any(self._blocks(fetch, lease) for lease in queued)

    def _blocks(self, fetch: Fetch, lease: Lease) -> bool:
        """Return whether a request is ahead of a waiting lease in containerd's queue.

        A request that stepped aside after the lease was queued is behind the lease.
        """
        return lease.is_waiting and self._ended.get(fetch.digest, (-math.inf, 0))[0] < lease.queued_at

    def _must_fetch_itself(self, fetch: Fetch, now: float) -> bool:
        """Return whether to stop waiting for a manifest. A second copy costs less than a blocked slot."""
        is_waiting = any(lease.is_waiting for lease in self.leases.values())
        return not fetch.sources and (is_waiting or _waits_for_queue(fetch, now))

    def is_queued(self, lease: Lease) -> bool:
        """Return whether a lease has not started, because containerd is busy with other leases."""
        running = (other.is_unfinished and other.has_bytes for other in self.leases.values())
        return not (lease.has_bytes or self._keeps_slot(lease)) and any(running)

    def _keeps_slot(self, lease: Lease) -> bool:
        return self._is_redirecting and not lease.fetch.has_begun

    def stepped_aside(self, fetch: Fetch, now: float) -> None:
        _, empty = self._ended.get(fetch.digest, (0.0, 0))
        self._ended[fetch.digest] = now, 0 if fetch.has_bytes else empty + 1
        self.yields += 1

    def forget(self, digest: Digest) -> None:
        """Forget a blob's early ends, because its download is over."""
        self._ended.pop(digest, None)


def _waits_for_queue(fetch: Fetch, now: float) -> bool:
    return fetch.is_queued and not fetch.has_bytes and now >= fetch.started_at + QUEUE_TIMEOUT
