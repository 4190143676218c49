"""Notices that this node has begun the cluster's first pull of an image, so that others can warm beside it.

The sign is a config that comes from the registry, because only one node gets that lease. containerd's
requests name no tag after the first, so the image's name is only the ledger's guess.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.content import BlobAdded, ContentEvent, ContentStoreError
from spegel_gossip.interfaces.spares import Image, SpareStore
from spegel_gossip.ledger.downloads import REGISTRY
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.oci.digest import Digest
from spegel_gossip.replication.warming.latest import LatestImages

MAX_UNREVIEWED: Final = 64
"""Blobs that may be a config. At the limit, a further one's image is announced only once pulled."""


@dataclass(eq=False, kw_only=True)
class BegunPulls:
    ledger: Ledger
    store: SpareStore
    latest: LatestImages

    def __post_init__(self) -> None:
        self._arrived, self._unreviewed = trio.open_memory_channel[Digest](MAX_UNREVIEWED)
        self._layers: set[Digest] = set()
        """Those of the images that were reviewed last. They need no review, because they are no config."""

    def is_running(self, image: Image) -> bool:
        """Return whether this node is pulling an image."""
        now = trio.current_time()
        pulls = (pull for pull in self.ledger.unfinished(now) if pull.is_active(now))
        return any(pull.root == image.root.digest for pull in pulls)

    async def on_content(self, event: ContentEvent) -> None:
        """The ledger must have seen the event."""
        download = self.ledger.downloads.get(event.digest) if isinstance(event, BlobAdded) else None
        if download is None or download.is_manifest or download.digest in self._layers:
            return
        if download.sources[REGISTRY]:
            with suppress(trio.WouldBlock):
                self._arrived.send_nowait(download.digest)

    async def run(self) -> None:
        async for digest in self._unreviewed:
            with suppress(ContentStoreError):
                for image in await self._images_with(config=digest):
                    await self.latest.announce_begun(image)

    async def _images_with(self, *, config: Digest) -> list[Image]:
        images = [
            image
            for pull in self.ledger.unfinished(trio.current_time())
            if pull.root is not None and config in pull.downloads
            for image in await self.store.describe(pull.name, pull.root)
        ]
        self._layers = {part.digest for image in images for part in image.parts[1:]}
        return [image for image in images if image.parts and image.parts[0].digest == config]
