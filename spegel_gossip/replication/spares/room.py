"""Adds and deletes spares and warm images, and declines those that were removed a short time ago.

The store decides which of them to delete when disk space is short.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.interfaces.spares import Confirm, CopySpaceError, Image, Priority, SpareStore
from spegel_gossip.oci.digest import Digest
from spegel_gossip.replication.spares.placement import REMOVAL_BACKOFFS, removal_backoff
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.series import start_at_zero

log = structlog.get_logger(__name__)

DROPPED = Counter(
    "spegel_gossip_spares_dropped",
    "Spare copies and warm images that this node deleted, by reason.",
    ["reason"],
)
start_at_zero(DROPPED, reason=("disk_space", "expired", "not_wanted", "pulled", "superseded", "surplus"))

REMOVAL_BACKOFF: Final = REMOVAL_BACKOFFS[0]
"""Seconds for which this node declines to store an image that the mirror or the kubelet has evicted."""

KUBELET_REMEDY: Final = (
    "if the kubelet has imageMaximumGCAge, unset it and restart the mirrors, because it removes images that "
    "no pod has used at its next pass; otherwise check the disk space, and tools that prune images"
)

MAX_REFUSALS: Final = 4_096
"""At the limit, the oldest refused or removed spare may be copied again."""

_NO_ROOM: Final = (
    "this node has no room for the image: free up disk space or inodes, raise --spare-budget, "
    "or lower --min-free-space"
)


class Room:
    def __init__(self, store: SpareStore) -> None:
        self.store = store
        self._refused_until: BoundedTable[Digest, float] = BoundedTable(MAX_REFUSALS)
        self._removals: BoundedTable[Digest, tuple[Image, int]] = BoundedTable(MAX_REFUSALS)
        """Each removed image, without its descriptors to save memory, and how often it was removed."""

    def has(self, image: Image) -> bool:
        local = self.store.images.get(image.key)
        return local is not None and (local.is_complete or image.is_warm)

    async def add(self, image: Image, priority: Priority, confirm: Confirm | None = None) -> None:
        """Store an image as a spare, in place of those of a lower priority. See `SpareStore.add`.

        Raises:
            SpegelGossipError: there is no room, no peer sends a blob, or the store fails.
        """
        if not self.store.fits([image], priority):
            raise ContentStoreError(_NO_ROOM)
        try:
            image = await self.store.add(image, priority, confirm)
        except CopySpaceError:
            self.refuse(image)  # Each attempt would fill the disk up to the floor.
            raise
        if not self.has(image):
            await self.store.remove(image)
            raise ContentStoreError(
                "the copied image was deleted right after it was stored, or differs from the image "
                "that the peer described"
            )

    def refuse(self, image: Image, seconds: float = REMOVAL_BACKOFF) -> None:
        """Decline to store this image, under any of its names, for the next `seconds`."""
        digest, until = image.manifest.digest, trio.current_time() + seconds
        self._refused_until[digest] = max(until, self._refused_until.get(digest, until))

    def on_evicted(self, image: Image) -> None:
        """Handle another program's removal of an image, which the store must still list."""
        if image.is_base:  # The next build stores it again.
            return
        digest = image.manifest.digest
        _, count = self._removals.get(digest, (image, 0))
        is_used = any(
            one.is_used and one.image.manifest == image.manifest for one in self.store.images.values()
        )
        if is_used:
            self.refuse(image)
        elif not self.is_refused(digest):  # Otherwise this is another name of the same image.
            self._removals[digest] = replace(image, manifests=(), parts=()), count + 1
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

    async def drop(self, image: Image, reason: str) -> None:
        await self.store.remove(image)
        _report_drop(image, reason)

    def on_given_up(self, image: Image) -> None:
        """Handle the store's deletion of a spare for lack of space."""
        if not image.is_base:
            self.refuse(image)
        _report_drop(image, "disk_space")


def _report_drop(image: Image, reason: str) -> None:
    DROPPED.labels(reason).inc()
    log.info("deleted a spare image copy", image=str(image.name), reason=reason)
