"""Ends waiting requests early when they keep containerd from starting a download from the registry.

containerd runs three downloads at once, each in a "slot". After a 404 from the mirror, a download queues for
a slot again before it goes to the registry. Two nodes would deadlock if each filled its slots with requests
for blobs that the other has yet to fetch.

So while a registry download is queued, other requests get an empty 200 response, which frees their slots.
containerd retries such a request up to three times.
"""

from __future__ import annotations

import math
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.downloads import Download, Downloads
from spegel_gossip.util.bounded import BoundedTable

HOLD_TIMEOUT: Final = 0.3
"""Seconds that a request may wait for its first byte while containerd has a registry download queued."""

QUEUED_LEASE_TIMEOUT: Final = 1.0
"""Seconds without a first byte after which a registry download is assumed to be queued in containerd."""

MAX_EMPTY_RESPONSES: Final = 2
"""The maximum number of consecutive empty responses per blob. containerd tolerates three."""

EMPTY_RESPONSES_TTL: Final = 60.0
"""Seconds after which a blob's count of empty responses is reset, because the pull is assumed to be over.

Each empty response restarts this period.
"""

MAX_REMEMBERED: Final = 1_024


class EmptyResponses:
    """Counts the consecutive empty responses sent for each blob, to stay within containerd's retry limit.

    One empty response too many would fail the pull.
    """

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
        """Set `can_yield` only if the client retries after an empty response, as containerd does."""
        self._downloads = downloads
        self.can_yield = can_yield
        self._yielded = EmptyResponses()
        self._ended_at = -math.inf
        """The time at which a partly sent response was last cut short to free a download slot."""
        self.yields = 0
        """The total number of responses that were ended early to free a containerd download slot."""

    def is_lease_only(self, digest: Digest, now: float) -> bool:
        """Return whether a new request must not wait for peers, because a registry download is queued.

        Such a request still asks for the fetch lease, so that its own registry download can queue early. If
        it gets no lease, it ends immediately to free its containerd download slot.
        """
        # A lease granted mid-response queues twice: for the mirror's 404, and then for the registry.
        turns = max(
            (2 if download.start_offset else 1 for download in self._queued_leases(digest)), default=0
        )
        return self.can_yield and self._yielded.count(digest, now) < turns

    def must_yield(self, digest: Digest, now: float) -> bool:
        """Return whether a request that has no data yet must end so that a registry download can start.

        A True result uses up one of the blob's retries.

        Call this once the request has waited for `HOLD_TIMEOUT`.
        """
        return bool(self._queued_leases(digest)) and self.may_yield(digest, now)

    def must_end_midway(self, digest: Digest, now: float) -> bool:
        """Return whether to cut a response short so that containerd can start a queued registry download.

        A True result uses up one of the blob's retries.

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
        """Use up one of containerd's retries for a blob. Return False if none is left."""
        if not self.has_retries_left(digest, now):
            return False
        self._yielded.add(digest, now)
        self.yields += 1
        return True

    def began(self, digest: Digest) -> None:
        """Reset a blob's count of empty responses after its first byte has arrived."""
        self._yielded.forget(digest)

    def _queued_leases(self, but: Digest) -> list[Download]:
        """Return the registry downloads that have received no data yet, excluding the blob `but`."""
        return [
            download
            for download in self._downloads.leases()
            if download.has_no_bytes and download.digest != but
        ]
