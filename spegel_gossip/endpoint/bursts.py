"""Lets a burst of pulls enter containerd's download queue a few at a time.

The transfer service queues the downloads of all pulls for a few slots. Each resolved pull lists every queued
download three times a second, so that work grows with the square of the burst. Thirty pulls take most of a
core, and any delay that the mirror adds prolongs that work.

A pull whose name is still being resolved costs nothing. So while the queue is long, the request for a new
name waits. The pull loses no time, because its manifest would wait behind the same downloads.

The wait comes before the name is resolved. Otherwise the pull would look like one that has failed at the
registry, and a tag's confirmation would be dated too early.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from spegel_gossip.interfaces.content import (
    ContentEvent,
    ImageChanged,
    ImageRemoved,
    PartialChanged,
    PartialInterrupted,
    PartialRemoved,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.multimap import MultiMap

QUEUE_PER_SLOT: Final = 4
"""The length of a long queue, for each slot.

A queue this long keeps the slots busy while a far registry resolves a name.
"""

MAX_HOLD: Final = 20.0
"""Seconds after which a pull is let in anyway. containerd waits 30 s for a response."""

RESOLVE_TIMEOUT: Final = 2.0
"""Seconds for which a pull may take to reach the queue. The mirror does not see a failed pull end."""

MAX_UNFINISHED: Final = 1_024
"""At the limit, the oldest name is forgotten, and its retry can be held."""


class Bursts:
    def __init__(self, shared_slots: Callable[[], int]) -> None:
        """`shared_slots` returns how many download slots all pulls share. At 0, no pull is held."""
        self._shared_slots = shared_slots
        self._stored: MultiMap[str, Reference] = MultiMap()
        """The node's images by repository. Another tag there may be the same image, which needs no slot."""

        self._unfinished: BoundedTable[Reference, None] = BoundedTable(MAX_UNFINISHED)
        """The names that were let in, and have no image yet.

        A second pull of such a name is not held. It either shares the first pull's downloads, or is a retry,
        which may need all of containerd's 30 s to prove an outage.
        """

        self._begun_at: deque[float] = deque()
        """When the pulls of the last `MAX_HOLD` seconds were let in."""

        self._resolving: deque[tuple[float, str]] = deque()
        """The time and repository of each such pull that has yet to request a download."""

        self._queue: set[Digest] = set()
        """The downloads that containerd has opened during the burst."""

        self._was_busy_at = -math.inf
        self._line = trio.StrictFIFOLock()
        self._shortened = trio.lowlevel.ParkingLot()

    async def wait_turn(self, name: Reference) -> float:
        """Wait until the queue has room for a pull, and return the seconds that this took."""
        if not self._shared_slots() or repository_of(name) in self._stored or name in self._unfinished:
            return 0.0
        held_at = trio.current_time()
        with trio.move_on_after(MAX_HOLD):
            async with self._line:
                while (wait := self._patience(held_at)) > 0:
                    with trio.move_on_after(wait):
                        await self._shortened.park()
        self._unfinished[name] = None
        self._begun_at.append(now := trio.current_time())
        self._resolving.append((now, repository_of(name)))
        return now - held_at

    def download_requested(self, name: Reference) -> None:
        """Record that a pull has reached the queue."""
        repository = repository_of(name)
        if pull := next((one for one in self._resolving if one[1] == repository), None):
            self._resolving.remove(pull)
            self._shortened.unpark()

    async def on_content(self, event: ContentEvent) -> None:
        match event:
            case PartialChanged(digest) if self._begun_at:
                self._queue.add(digest)
            case PartialRemoved(digest) | PartialInterrupted(digest) if digest in self._queue:
                self._note_busy_slots()
                self._queue.remove(digest)
                self._shortened.unpark()
            case ImageChanged(name):
                self._stored.add(repository_of(name), name)
                self._unfinished.pop(name, None)
            case ImageRemoved(name):
                self._stored.discard(repository_of(name), name)
            case _:
                pass

    def _patience(self, held_at: float) -> float:
        """Return for how long the first pull in line may still be held. Free slots soon end every wait."""
        now, limit = trio.current_time(), QUEUE_PER_SLOT * self._shared_slots()
        self._forget_old_pulls(now)
        if not 0 < limit <= min(len(self._begun_at), len(self._queue) + len(self._resolving)):
            return 0.0
        self._note_busy_slots()
        return max(held_at, self._was_busy_at) + RESOLVE_TIMEOUT - now

    def _note_busy_slots(self) -> None:
        if len(self._queue) >= self._shared_slots():
            self._was_busy_at = trio.current_time()

    def _forget_old_pulls(self, now: float) -> None:
        while self._resolving and self._resolving[0][0] <= now - RESOLVE_TIMEOUT:
            self._resolving.popleft()
        while self._begun_at and self._begun_at[0] <= now - MAX_HOLD:
            self._begun_at.popleft()
        if not self._begun_at:
            self._queue.clear()
