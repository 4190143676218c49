"""The requests for one blob that are open at the same time.

containerd from 2.1 on may fetch a blob as several open-ended ranges. They are one download: holders are
looked up once for all of them and shared out among them, and when sources run out they must end in order.
On 2.1.4, FIN on a later range while an earlier one is open fails the pull; FIN on the lowest, then 404 to the
re-open, makes it go on upstream.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.interface import Holders

HOLDERS_KEPT: Final = 10.0
"""Seconds for which a range that begins later goes by the lookup of the one before."""

FIRST_PIECE: Final = 4 << 20
"""Bytes asked for at first of a range without an end: by then the ranges beside it have begun."""

FIN_GAP: Final = 0.1
"""Seconds between the ends of two streams: a stream ends before its connection does, and the client
must see the connections end in order."""


class OpenBlobs:
    """All blobs that are being fetched now; as many as there are requests, which the server bounds."""

    def __init__(self) -> None:
        """Start with none."""
        self._blobs: dict[Digest, OpenBlob] = {}

    def join(self, digest: Digest, start: int, *, is_open_range: bool = False) -> Sibling:
        """Count a stream as open until it leaves."""
        blob = self._blobs.setdefault(digest, OpenBlob())
        sibling = Sibling(start, blob, is_open_range=is_open_range)
        blob.members[sibling] = None
        return sibling

    def leave(self, digest: Digest, sibling: Sibling) -> None:
        """Count a stream as ended; a second time does nothing."""
        blob = sibling.blob
        blob.members.pop(sibling, None)
        blob.ended_at = trio.current_time()
        blob.changed.set()
        blob.changed = trio.Event()
        if not blob.members and self._blobs.get(digest) is blob:
            del self._blobs[digest]


@dataclass(eq=False, slots=True)
class OpenBlob:
    """The open streams of one blob."""

    members: dict[Sibling, None] = field(default_factory=dict)
    changed: trio.Event = field(default_factory=trio.Event)
    """Set, and replaced, when a stream ends."""

    ended_at: float = -math.inf
    """When the last one did."""

    _looking: trio.Lock = field(default_factory=trio.Lock)
    _holders: Holders | None = None
    _found_at: float = 0.0

    async def find(self, look_up: Callable[[], Awaitable[Holders]], *, after: float) -> Holders:
        """Return what one of the streams found after a time, or look it up for all of them.

        Who comes meanwhile waits for the same.

        Raises:
            RoutingError: the lookup raised it; whoever waited for it looks for itself.
        """
        async with self._looking:
            if self._holders is None or self._found_at <= max(after, trio.current_time() - HOLDERS_KEPT):
                found_at = trio.current_time()
                self._holders, self._found_at = await look_up(), found_at
            return self._holders

    def loads(self) -> Counter[str]:
        """Return how many of the streams each holder serves."""
        return Counter(member.holder for member in self.members)


@dataclass(eq=False, slots=True)
class Sibling:
    """One stream among those of its blob."""

    start: int
    blob: OpenBlob
    holder: str = ""
    """Who sends now; empty while nobody does."""

    is_open_range: bool = False
    """Whether it may be one range of several that nobody said the end of."""

    @property
    def is_sole(self) -> bool:
        """Whether it is its blob's only one: no other is open, and it is not one range of several perhaps."""
        return len(self.blob.members) == 1 and not self.is_open_range

    def piece_end(self, offset: int) -> int | None:
        """Return how far to ask for from an offset on; None for the end of what is wanted.

        A range without an end is likely to be closed where the next one begins.
        """
        if not self.is_open_range:
            return None
        if offset == self.start:
            return offset + FIRST_PIECE
        return min((other.start for other in self.blob.members if other.start > offset), default=None)

    async def wait_for_turn(self) -> None:
        """Return when no stream of the blob is open that began at a lower offset, and none ended just now."""
        while any(other.start < self.start for other in self.blob.members):
            await self.blob.changed.wait()
        await trio.sleep_until(self.blob.ended_at + FIN_GAP)
