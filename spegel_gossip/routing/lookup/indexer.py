"""Walks the local images and records which digests each repository references."""

from __future__ import annotations

from collections import OrderedDict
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
        """`allows(registry, repository, tag)` applies the filters."""
        self.reach = reach
        self._read = read
        self._allows = allows
        # Both are bounded by the number of images in the store.
        self._listed: dict[Reference, list[Digest]] = {}
        self._waiting: OrderedDict[Reference, Digest] = OrderedDict()
        self._woken = trio.Event()

    def is_filtered(self, registry: str, repository: str) -> bool:
        return not self._allows(registry, repository, None)

    def enqueue(self, image: ImageChanged) -> None:
        name = image.name
        is_filtered = self.is_filtered(name.registry, name.repository)
        if is_filtered or self._allows(name.registry, name.repository, name.tag):
            self._waiting[name] = image.digest
            self._listed[name] = []
            # Filtered images go first, so that no waiting image shares their layers meanwhile.
            self._waiting.move_to_end(name, last=not is_filtered)
            self._woken.set()

    def image_removed(self, name: Reference) -> None:
        """A queued image is still indexed, because the layers of a filtered image may outlast its name."""
        self._listed.pop(name, None)

    def listed_digests(self) -> set[Digest]:
        """Return the digests that the local images reference, including those that are not stored."""
        return {digest for digests in self._listed.values() for digest in digests}

    async def run(self) -> None:
        """Record the digests that each queued image references, until cancelled."""
        while True:
            while self._waiting:
                name = next(iter(self._waiting))
                await self._walk(name, self._waiting.pop(name))
            self._woken = trio.Event()
            await self._woken.wait()

    async def _walk(self, name: Reference, root: Digest) -> None:
        add = self.reach.exclude if self.is_filtered(name.registry, name.repository) else self.reach.add
        listed = self._listed.get(name, [])

        def record(digests: list[Digest]) -> None:
            listed.extend(digests)
            add(name.registry, name.repository, digests)

        async def read(digest: Digest) -> Manifest | None:
            if (manifest := await self._read(digest)) is not None:
                record([child.digest for child in manifest.children])
            return manifest

        record([root])
        await walk(root, read)
