"""Admits spares and warm images, and decides which give way when disk space is short.

Each spare has a priority. When a limit is exceeded, or a pull needs the space, spares are deleted from the
lowest priority upwards. A new spare displaces only spares of a lower priority, so no two displace each other.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.interfaces.spares import Confirm, CopySpaceError, Image, SpareStore
from spegel_gossip.oci.digest import Digest
from spegel_gossip.replication.spares.placement import REMOVAL_BACKOFFS, removal_backoff
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import Check, Finding, format_names

log = structlog.get_logger(__name__)

DROPPED = Counter(
    "spegel_gossip_spares_dropped",
    "Spare copies and warm images that this node deleted, by reason.",
    ["reason"],
)

REMOVAL_BACKOFF: Final = REMOVAL_BACKOFFS[0]
"""Seconds for which this node declines to store an image that the mirror or the kubelet has evicted."""

KUBELET_REMEDY: Final = (
    "if the kubelet has imageMaximumGCAge, unset it and restart the mirrors, because it removes images that "
    "no pod has used at its next pass; otherwise check the disk space, and tools that prune images"
)

MAX_REFUSALS: Final = 4_096
"""At the limit, the oldest refused or removed spare may be copied again."""
MAX_RANKED: Final = 16_384
"""At the limit, the oldest spare is ranked again."""


_NO_ROOM: Final = (
    "this node has no room for the image: free up disk space or inodes, raise --spare-budget, "
    "or lower --min-free-space"
)


@dataclass(frozen=True, slots=True)
class _Copy:
    image: Image
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)


class Priority(IntEnum):
    UNUSED = 0
    """No node holds the image for its own use."""

    WARM = 1
    USED = 2


class Room:
    def __init__(self, store: SpareStore) -> None:
        self._store = store
        self._ranks: BoundedTable[str, tuple[Priority, float]] = BoundedTable(MAX_RANKED)
        self._refused_until: BoundedTable[Digest, float] = BoundedTable(MAX_REFUSALS)
        self._removals: BoundedTable[Digest, tuple[Image, int]] = BoundedTable(MAX_REFUSALS)
        self._dropping = trio.Lock()
        self._copies: list[_Copy] = []

    def has(self, image: Image) -> bool:
        local = self._store.images.get(image.key)
        return local is not None and (local.is_complete or image.is_warm)

    async def add(self, image: Image, priority: Priority, confirm: Confirm | None = None) -> None:
        """Store an image as a spare, in place of those of a lower priority. See `SpareStore.add`.

        Raises:
            SpegelGossipError: there is no room, no peer sends a blob, or the store fails.
        """
        if not self.fits([image], priority):
            raise ContentStoreError(_NO_ROOM)
        self._copies.append(copy := _Copy(image))
        try:
            with copy.scope:
                await self._drop_until_fits(self._spares(below=priority), [image], 0)
                self.rank(image, priority)
                image = await self._store.add(image, confirm)
        except CopySpaceError:
            self.refuse(image)  # Each attempt would fill the disk up to the floor.
            raise
        finally:
            self._copies.remove(copy)
            copy.ended.set()
        if copy.scope.cancelled_caught:
            raise ContentStoreError("a pull needs the disk space")
        if not self.has(image):
            await self._store.remove(image)
            raise ContentStoreError(
                "the copied image was deleted right after it was stored, or differs from the image "
                "that the peer described"
            )

    async def give_way(self, size: int) -> None:
        """Abandon copies and delete spares, as far as a pull of `size` bytes needs their space."""
        for copy in sorted(self._copies, key=lambda copy: not copy.image.is_warm):
            if self._lacks_room(copy.image, [one.image for one in self._copies], size):
                copy.scope.cancel()
                await copy.ended.wait()
        await self.enforce_limits(size)

    def rank(self, image: Image, priority: Priority, *, dispensability: float = 0) -> None:
        """Set a spare's priority. Within a priority, the highest `dispensability` goes first."""
        self._ranks[image.key] = priority, -dispensability

    def refuse(self, image: Image, seconds: float = REMOVAL_BACKOFF) -> None:
        """Decline to store this image, under any of its names, for the next `seconds`."""
        digest, until = image.manifest.digest, trio.current_time() + seconds
        self._refused_until[digest] = max(until, self._refused_until.get(digest, until))

    def on_evicted(self, image: Image) -> None:
        """Handle another program's removal of an image, which the store must still list."""
        digest = image.manifest.digest
        _, count = self._removals.get(digest, (image, 0))
        is_used = any(
            one.is_used and one.image.manifest == image.manifest for one in self._store.images.values()
        )
        if is_used:
            self.refuse(image)
        elif not self.is_refused(digest):  # Otherwise this is another name of the same image.
            self._removals[digest] = image, count + 1
            self.refuse(image, removal_backoff(count + 1))

    def was_evicted(self, manifest: Digest) -> bool:
        return manifest in self._removals

    def findings(self, check: Check) -> Iterator[Finding]:
        """Report the removed warm images for `Check.WARM`, and otherwise the packed ones."""
        removed = [image for digest, (image, _) in self._removals.items() if self.is_refused(digest)]
        if names := [str(image.name) for image in removed if image.is_warm == (check is Check.WARM)]:
            yield check.warn(
                f"this node's copy of {format_names(names)} was removed by another program", KUBELET_REMEDY
            )

    def is_refused(self, manifest: Digest) -> bool:
        return trio.current_time() < self._refused_until.get(manifest, -math.inf)

    def fits(self, images: Sequence[Image], priority: Priority) -> bool:
        """Return whether the images fit, if the spares of a lower priority are deleted."""
        without = self._spares(below=priority)
        return self._store.headroom(*images, without=without) >= 0 and (
            not any(image.is_warm for image in images)
            or self._store.has_room_unpacked(*images, without=without)
        )

    def _lacks_room(self, image: Image, added: Sequence[Image], reserved: int) -> bool:
        """Return whether a limit that `image` counts against is exceeded by the `added` images and a pull."""
        return self._store.headroom(*added, reserved=reserved) < 0 or (
            image.is_warm and not self._store.has_room_unpacked(*added, reserved=reserved)
        )

    async def enforce_limits(self, reserved: int = 0) -> None:
        """Delete spares until this node would be within its limits after a pull wrote `reserved` bytes."""
        await self._drop_until_fits(self._spares(), [], reserved)

    async def drop(self, image: Image, reason: str) -> None:
        await self._store.remove(image)
        self._ranks.pop(image.key, None)
        DROPPED.labels(reason).inc()
        log.info("deleted a spare image copy", image=str(image.name), reason=reason)

    async def _drop_until_fits(self, spares: Sequence[Image], added: Sequence[Image], reserved: int) -> None:
        has_warm = any(image.is_warm for image in spares)
        async with self._dropping:
            for image in spares:
                if not self._lacks_room(image, added, reserved):
                    if image.is_warm or not has_warm:
                        return
                elif image.key in self._store.images:
                    self.refuse(image)
                    await self.drop(image, "disk_space")

    def _spares(self, below: float = math.inf) -> list[Image]:
        """Return the spares whose priority is below the given one, in the order in which they give way."""
        spares = (local.image for local in self._store.images.values() if local.is_spare)
        return sorted((image for image in spares if self._rank(image)[0] < below), key=self._rank)

    def _rank(self, image: Image) -> tuple[Priority, float]:
        return self._ranks.get(image.key, (Priority.WARM if image.is_warm else Priority.USED, 0))
