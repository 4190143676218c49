"""Walks the local images and records which digests each repository references."""

from __future__ import annotations

from collections.abc import Callable

import trio

from spegel_gossip.interfaces.content import ImageChanged
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.reach import Reach
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.walk import ReadManifest, walk


class ImageIndexer:
    """Indexes one image at a time. Only the latest change to each image name is queued."""

    def __init__(
        self,
        reach: Reach,
        read: ReadManifest,
        *,
        allows: Callable[[str, str, str | None], bool] = lambda _registry, _repository, _tag: True,
    ) -> None:
        """An image is indexed only if `allows(registry, repository, tag)` returns True."""
        self.reach = reach
        self._read = read
        self._allows = allows
        # Bounded by the number of images in the store.
        self._waiting: dict[Reference, Digest] = {}
        self._woken = trio.Event()

    def enqueue(self, image: ImageChanged) -> None:
        name = image.name
        if self._allows(name.registry, name.repository, name.tag):
            self._waiting[name] = image.digest
            self._woken.set()

    async def run(self) -> None:
        """Record the digests that each queued image references, until cancelled."""
        while True:
            while self._waiting:
                name = next(iter(self._waiting))
                await self._walk(name.registry, name.repository, self._waiting.pop(name))
            self._woken = trio.Event()
            await self._woken.wait()

    async def _walk(self, registry: str, repository: str, root: Digest) -> None:
        async def read(digest: Digest) -> Manifest | None:
            if (manifest := await self._read(digest)) is not None:
                self.reach.add(registry, repository, [child.digest for child in manifest.children])
            return manifest

        self.reach.add(registry, repository, (root,))
        await walk(root, read)
