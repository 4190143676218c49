"""Decides when a request must free its containerd download slot for a download from the registry.

containerd's transfer service has three slots, and a request that got a 404 queues again before it goes to the
registry. Nodes whose slots all wait for each other's leases would deadlock. So while a lease has no bytes,
other requests get an empty 200. containerd retries those up to three times.
"""

from __future__ import annotations

import math
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.downloads import Download, Downloads
from spegel_gossip.util.bounded import BoundedTable

HOLD_TIMEOUT: Final = 0.3
"""Seconds that a request without bytes keeps its slot while a registry download is waiting to start."""

QUEUED_LEASE_TIMEOUT: Final = 1.0
"""Seconds without a byte after which a registry download is assumed to be waiting for a slot."""

MAX_EMPTY_RESPONSES: Final = 2
"""The maximum number of consecutive empty responses per blob. containerd tolerates three."""

EMPTY_RESPONSES_TTL: Final = 60.0
"""Seconds after which an empty response is forgotten, because that pull is over."""

MAX_REMEMBERED: Final = 1_024


class EmptyResponses:
    """Counts each blob's recent consecutive empty responses."""

    def __init__(self) -> None:
        self._seen: BoundedTable[Digest, tuple[int, float]] = BoundedTable(MAX_REMEMBERED)
        """For each blob: the number of empty responses, and when that count expires."""

    def count(self, digest: Digest, now: float) -> int:
        count, until = self._seen.get(digest, (0, 0.0))
        return count if now < until else 0

    def add(self, digest: Digest, now: float) -> None:
        self._seen[digest] = (self.count(digest, now) + 1, now + EMPTY_RESPONSES_TTL)

    def forget(self, digest: Digest) -> None:
        """Reset a blob's count of empty responses, after a response that contained data."""
        self._seen.pop(digest, None)

    def is_limit_reached(self, digest: Digest, now: float) -> bool:
        """Return whether a blob has reached its limit of empty responses, and if so reset its count.

        The caller then responds with a 404.
        """
        is_limit_reached = self.count(digest, now) >= MAX_EMPTY_RESPONSES
        if is_limit_reached:
            del self._seen[digest]
        return is_limit_reached


class Slots:
    """Decides which requests end early to free a download slot, within containerd's retry limit."""

    def __init__(self, downloads: Downloads, *, can_yield: bool = True) -> None:
        """`can_yield` says whether the client retries an empty response."""
        self._downloads = downloads
        self.can_yield = can_yield
        self._yielded = EmptyResponses()
        self._ended_at = -math.inf
        """The time at which a partly sent response was last cut short to free a download slot."""
        self.yields = 0
        """The total number of responses that were ended early to free a containerd download slot."""

    def is_lease_only(self, digest: Digest, now: float) -> bool:
        """Return whether a new request must free its download slot at once unless it gets a fetch lease.

        The request still queries the ring owner, because a registry download that is queued now waits behind
        fewer requests than one that is queued later.
        """
        # A lease granted mid-response queues twice: for the mirror's 404, and then for the registry.
        turns = max(
            (2 if download.start_offset else 1 for download in self._queued_leases(digest)), default=0
        )
        return self.can_yield and self._yielded.count(digest, now) < turns

    def must_yield(self, digest: Digest, now: float) -> bool:
        """Return whether a request without bytes must free its download slot, and if so record that.

        Call this once the request has waited for `HOLD_TIMEOUT`.
        """
        return bool(self._queued_leases(digest)) and self.may_yield(digest, now)

    def must_end_midway(self, digest: Digest, now: float) -> bool:
        """Return whether a running response must end to free its download slot, and if so record that.

        containerd's request for the rest of the blob then queues behind the waiting registry download.
        """
        waits_since = min((download.leased_at for download in self._queued_leases(digest)), default=math.inf)
        if now < max(waits_since, self._ended_at) + QUEUED_LEASE_TIMEOUT or not self.may_yield(digest, now):
            return False
        self._ended_at = now
        return True

    def has_retries_left(self, digest: Digest, now: float) -> bool:
        """Return whether containerd would request a blob again after another empty response."""
        return self.can_yield and self._yielded.count(digest, now) < MAX_EMPTY_RESPONSES

    def may_yield(self, digest: Digest, now: float) -> bool:
        """Return whether containerd would retry if another response ended early, and if so count it."""
        if not self.has_retries_left(digest, now):
            return False
        self._yielded.add(digest, now)
        self.yields += 1
        return True

    def began(self, digest: Digest) -> None:
        """Reset a blob's count of empty responses after its first byte has arrived."""
        self._yielded.forget(digest)

    def _queued_leases(self, but: Digest) -> list[Download]:
        """Return the registry downloads, except `but`, that have no bytes and may be waiting for a slot."""
        return [
            download
            for download in self._downloads.leases()
            if download.has_no_bytes and download.digest != but
        ]
