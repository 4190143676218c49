"""When a request of containerd's gives its download slot back for one that needs it more.

containerd's transfer service has three slots for all its requests, and a request that was answered 404 goes
upstream only when a slot is free. Nodes that hold each other's layers in all their slots would wait for ever,
so a node whose own lease has no byte yet gives slots back: 200, and the end before the first byte. containerd
asks again, and stands that three times.
"""

from __future__ import annotations

import math
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.downloads import Download, Downloads
from spegel_gossip.util.bounded import BoundedTable

HOLD_TIMEOUT: Final = 0.3
"""Seconds a request is held while a lease of this node waits for its first byte."""

SLOT_PATIENCE: Final = 1.0
"""Seconds without a byte after which a lease is taken to stand in line for a slot behind whole copies."""

MAX_EMPTY_ANSWERS: Final = 2
"""Answers without a byte in a row that a blob's requests get; containerd stands three."""

EMPTY_ANSWERS_MEMORY: Final = 60.0
"""Seconds after which an empty answer counts no more: that pull is over."""

MAX_REMEMBERED: Final = 1_024


class EmptyAnswers:
    """How many answers in a row each blob's requests got without a byte, of late."""

    def __init__(self) -> None:
        """Know of none."""
        self._seen: BoundedTable[Digest, tuple[int, float]] = BoundedTable(MAX_REMEMBERED)
        """How many, and until when that counts."""

    def count(self, digest: Digest, now: float) -> int:
        """Return how many there were."""
        count, until = self._seen.get(digest, (0, 0.0))
        return count if now < until else 0

    def add(self, digest: Digest, now: float) -> None:
        """Take in one more."""
        self._seen[digest] = (self.count(digest, now) + 1, now + EMPTY_ANSWERS_MEMORY)

    def forget(self, digest: Digest) -> None:
        """Take in an answer with bytes."""
        self._seen.pop(digest, None)

    def are_enough(self, digest: Digest, now: float) -> bool:
        """Return whether the next request must not end like that: it gets a 404, and all counts anew."""
        are_enough = self.count(digest, now) >= MAX_EMPTY_ANSWERS
        if are_enough:
            del self._seen[digest]
        return are_enough


class Slots:
    """Which requests give their slots back for a lease without a byte, and how often each blob's did."""

    def __init__(self, downloads: Downloads, *, can_yield: bool = True) -> None:
        """Take who may wait for a slot, and whether whoever pulls bears an answer without a byte."""
        self._downloads = downloads
        self.can_yield = can_yield
        self._yielded = EmptyAnswers()
        self._ended_at = -math.inf
        """When an answer last ended in its middle."""
        self.yields = 0
        """Answers that ended early since the start."""

    def is_lease_only(self, digest: Digest, now: float) -> bool:
        """Return whether a request that has just come takes a lease or gives its slot back: only once a blob.

        It asks first. Of a lease it takes the place in line now, behind fewer requests than it would later.
        """
        # A lease granted mid-response queues twice: for the mirror's 404, and then for the registry.
        turns = max((2 if one.begun_at else 1 for one in self._in_line(digest)), default=0)
        return self.can_yield and self._yielded.count(digest, now) < turns

    def must_yield(self, digest: Digest, now: float) -> bool:
        """Return whether a request without a byte, held for `HOLD_TIMEOUT`, gives its slot back; count it."""
        return bool(self._in_line(digest)) and self.may_yield(digest, now)

    def must_end_midway(self, digest: Digest, now: float) -> bool:
        """Return whether an answer from a whole copy ends in its middle, and count it.

        containerd asks for the rest when its turn for a slot comes, behind the fetch from upstream.
        """
        waits_since = min((one.leased_at for one in self._in_line(digest)), default=math.inf)
        if now < max(waits_since, self._ended_at) + SLOT_PATIENCE or not self.may_yield(digest, now):
            return False
        self._ended_at = now
        return True

    def may_yield(self, digest: Digest, now: float) -> bool:
        """Return whether one more answer that ends early would be borne; count it if so."""
        if not self.can_yield or self._yielded.count(digest, now) >= MAX_EMPTY_ANSWERS:
            return False
        self._yielded.add(digest, now)
        self.yields += 1
        return True

    def began(self, digest: Digest) -> None:
        """Forget a blob's: a byte came."""
        self._yielded.forget(digest)

    def _in_line(self, but: Digest) -> list[Download]:
        """Return the other leases that may wait for a slot, since they have no byte."""
        return [one for one in self._downloads.leases() if one.is_byteless and one.digest != but]
