"""The queue of membership changes (claims) that are waiting to be gossiped to other members."""

import math

SMALLEST_CLAIM_BYTES = 32
"""Minimum size of an encoded membership update. A datagram with less free space counts as full."""

MAX_MISFITS = 16
"""Limits the search for updates that fit into a datagram: it stops after this many were too large."""


def transmit_limit(multiplier: int, n: int) -> int:
    """Return how many times each member gossips a membership update in a cluster of `n` members."""
    return multiplier * math.ceil(math.log10(n + 1))


class DisseminationQueue:
    """A priority queue of the membership updates to piggyback on outgoing datagrams.

    The update that was sent the fewest times comes first, and ties go to the newest (SWIM section 4.1). A new
    update replaces the queued one about the same member, so the queue is never larger than the membership
    table.
    """

    def __init__(self, *, max_claim_bytes: int) -> None:
        self._max_claim_bytes = max_claim_bytes
        self._transmits: dict[str, int] = {}
        # One dict for each transmit count: name to encoded claim, oldest first.
        self._tiers: list[dict[str, bytes]] = []

    def __len__(self) -> int:
        return len(self._transmits)

    def __contains__(self, name: str) -> bool:
        return name in self._transmits

    def add(self, name: str, data: bytes) -> None:
        """Queue an encoded update about the member `name`, replacing any queued update about that member.

        An update that is too large for a datagram spreads only through table exchanges over TCP.
        """
        self.discard(name)
        if len(data) <= self._max_claim_bytes:
            self._put(name, data, 0)

    def discard(self, name: str) -> None:
        transmits = self._transmits.pop(name, None)
        if transmits is not None:
            del self._tiers[transmits][name]

    def clear(self) -> None:
        self._transmits.clear()
        self._tiers.clear()

    def take(self, room: int, *, limit: int, omit: str = "") -> list[bytes]:
        """Return encoded membership updates totalling at most `room` bytes, and count them as sent.

        An update leaves the queue after `limit` transmissions. The update about the member `omit` is skipped.
        """
        if not self._transmits:
            return []  # the common case: the cluster is idle
        picked = self._pick(room, omit=omit)
        for name, data, transmits in picked:
            self.discard(name)
            if transmits + 1 < limit:
                self._put(name, data, transmits + 1)
        return [data for _, data, _ in picked]

    def _pick(self, room: int, *, omit: str) -> list[tuple[str, bytes, int]]:
        picked: list[tuple[str, bytes, int]] = []
        skipped = 0
        for transmits, tier in enumerate(self._tiers):
            for name in reversed(tier):
                if room < SMALLEST_CLAIM_BYTES or skipped == MAX_MISFITS:
                    return picked
                data = tier[name]
                if len(data) > room:
                    skipped += 1
                elif name != omit:
                    picked.append((name, data, transmits))
                    room -= len(data)
        return picked

    def _put(self, name: str, data: bytes, transmits: int) -> None:
        while len(self._tiers) <= transmits:
            self._tiers.append({})
        self._tiers[transmits][name] = data
        self._transmits[name] = transmits
