"""Ends waiting requests early when they keep containerd from starting a download from the registry.

containerd runs three downloads at once, each in a "slot". The mirror responds with a 404 to make containerd
fetch a blob from the registry, but that download must queue for a slot again. Two nodes would deadlock if
each filled its slots with requests for blobs that the other has yet to fetch.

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
"""Seconds after which a request with no data yet is ended, if it blocks a download from the registry.

containerd runs only three downloads at once, so a waiting request can keep another from starting.
"""

QUEUED_LEASE_TIMEOUT: Final = 1.0
"""Seconds that a registry download may wait to start before the mirror interrupts another download.

containerd runs only three downloads at once. A download with no data after this time is probably queued.
"""

MAX_EMPTY_RESPONSES: Final = 2
"""Maximum number of consecutive requests for one blob that the mirror answers with an empty body.

containerd retries a request after an empty response, but at most three times.
"""

EMPTY_RESPONSES_TTL: Final = 60.0
"""Seconds to remember how many of containerd's requests for a blob were answered with an empty body.

The period starts at the latest such response. After it, the pull is assumed to be over.
"""

MAX_REMEMBERED: Final = 1_024


class EmptyResponses:
    """Counts how many times in a row the mirror has answered a request for a blob with an empty body.

    An empty body makes containerd retry the request later. After too many retries, it fails the pull.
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
        """Return whether containerd has been sent the maximum number of empty responses for a blob.

        If so, the count is reset. The caller must then send a 404, because containerd fails the pull after
        too many empty responses.
        """
        is_limit_reached = self.count(digest, now) >= MAX_EMPTY_RESPONSES
        if is_limit_reached:
            del self._seen[digest]
        return is_limit_reached


class Slots:
    """Decides which blob requests to end early so that containerd can start a download from the registry.

    containerd runs three downloads at once, each in a "slot". Ending a request frees its slot. containerd
    retries the request later, but only a few times.
    """

    def __init__(self, downloads: Downloads, *, can_yield: bool = True) -> None:
        """`can_yield` allows ending a response early, so that the client can start another download.

        Enable it only if the client then requests the blob again, as containerd does.
        """
        self._downloads = downloads
        self.can_yield = can_yield
        self._yielded = EmptyResponses()
        self._ended_at = -math.inf
        """The last time that a response was cut short so that containerd could start another download."""
        self.yields = 0
        """The number of responses that were ended early so that containerd could start another download."""

    def is_lease_only(self, digest: Digest, now: float) -> bool:
        """Return whether a new blob request must end at once unless it gets a lease.

        A lease is permission to fetch the blob from the registry. Without one, the request would wait for a
        peer. containerd runs only three downloads at once, so waiting could block a queued registry download.
        Asking for the lease anyway lets this blob join containerd's queue early.
        """
        # A lease granted mid-response queues twice: for the mirror's 404, and then for the registry.
        turns = max(
            (2 if download.start_offset else 1 for download in self._queued_leases(digest)), default=0
        )
        return self.can_yield and self._yielded.count(digest, now) < turns

    def must_yield(self, digest: Digest, now: float) -> bool:
        """Return whether to end a request that has waited `HOLD_TIMEOUT` seconds without getting data.

        containerd runs only three downloads at once, so a waiting request can block a download from the
        registry. containerd retries an ended request only a few times. Returning True uses up one retry.
        """
        return bool(self._queued_leases(digest)) and self.may_yield(digest, now)

    def must_end_midway(self, digest: Digest, now: float) -> bool:
        """Return whether to cut a response short so that containerd can start a queued registry download.

        containerd runs only three downloads at once. If one is cut short, the queued download starts, and
        containerd requests the rest of this blob later. Returning True uses up one of the blob's retries.
        """
        queued_at = min((download.leased_at for download in self._queued_leases(digest)), default=math.inf)
        if now < max(queued_at, self._ended_at) + QUEUED_LEASE_TIMEOUT or not self.may_yield(digest, now):
            return False
        self._ended_at = now
        return True

    def has_retries_left(self, digest: Digest, now: float) -> bool:
        """Return whether containerd would still retry if its request for a blob got an empty response now."""
        return self.can_yield and self._yielded.count(digest, now) < MAX_EMPTY_RESPONSES

    def may_yield(self, digest: Digest, now: float) -> bool:
        """Return whether a response may end early, so that containerd can start another download.

        containerd then requests the blob again, but only a few times. Returning True uses up one retry.
        """
        if not self.has_retries_left(digest, now):
            return False
        self._yielded.add(digest, now)
        self.yields += 1
        return True

    def began(self, digest: Digest) -> None:
        """Record that a blob's download has begun, and reset the blob's count of empty responses."""
        self._yielded.forget(digest)

    def _queued_leases(self, but: Digest) -> list[Download]:
        """Return the registry downloads that have received no data yet, excluding the blob `but`."""
        return [
            download
            for download in self._downloads.leases()
            if download.has_no_bytes and download.digest != but
        ]
