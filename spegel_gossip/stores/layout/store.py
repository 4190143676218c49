"""An OCI image layout as a content store, for nodes without containerd."""

import os
from pathlib import Path

import trio

from spegel_gossip.interfaces.content import (
    BlobReader,
    ContentNotFoundError,
    ContentStoreUnavailableError,
    Emit,
    PartialBlob,
    TagChanged,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores import metrics
from spegel_gossip.stores.content_root import FileReader
from spegel_gossip.stores.inventory import InventoriedStore
from spegel_gossip.stores.layout.directory import INDEX_NAME, LayoutDirectory, in_thread
from spegel_gossip.stores.layout.index import MAX_INDEX_BYTES
from spegel_gossip.stores.layout.watcher import LayoutConfig, LayoutWatcher


class LayoutStore(InventoriedStore):
    """A read-only content store backed by an OCI image layout directory.

    The store is available while `index.json` is readable. The `run` method watches the directory for changes.
    Until it is started, each blob lookup reads the disk.
    """

    def __init__(self, config: LayoutConfig) -> None:
        super().__init__(f"the image layout at {config.root} has not been read yet")
        self._layout = LayoutDirectory(config.root)
        self._watcher = LayoutWatcher(config, self._layout, self._inventory)

    async def run(self, emit: Emit) -> None:
        """Watch the layout until cancelled, even if it disappears for a while."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inventory.run_emitter, emit)
            await self._watcher.run()

    async def open(self, digest: Digest) -> BlobReader:
        size = await self.size(digest)
        try:
            return self._layout.content.open_blob(digest, size)
        except ContentNotFoundError:
            metrics.BLOBS_VANISHED.inc()
            self._watcher.reverify(digest)
            raise

    async def open_partial(self, digest: Digest) -> PartialBlob:
        await trio.lowlevel.checkpoint()
        return self._watcher.ingests.open(self._layout.content, digest)

    async def resolve(self, name: TagName) -> TagChanged:
        await trio.lowlevel.checkpoint()
        known = self._inventory.tags.get(name)
        if known is not None:
            return known
        if not self.availability().is_connected:
            raise ContentStoreUnavailableError(self.availability().reason)
        raise ContentNotFoundError(name)

    async def _size_from_backend(self, digest: Digest) -> int:
        size = await self._watcher.size(digest) if self._watcher.may_exist(digest) else None
        if size is not None:
            return size
        self._layout.check_blobs()
        raise ContentNotFoundError(digest)


class IndexServingStore(LayoutStore):
    """A layout store that also serves `index.json` by its digest.

    Some tools write a multi-platform image's index directly to `index.json`, and not to `blobs/`.
    """

    def __init__(self, root: Path) -> None:
        super().__init__(LayoutConfig(root=root))
        self._index_path = root / INDEX_NAME

    async def size(self, digest: Digest) -> int:
        try:
            return await super().size(digest)
        except ContentNotFoundError:
            reader = await self._open_index(digest)
            await reader.aclose()
            return reader.size

    async def open(self, digest: Digest) -> BlobReader:
        try:
            return await super().open(digest)
        except ContentNotFoundError:
            return await self._open_index(digest)

    async def _open_index(self, digest: Digest) -> FileReader:
        def work() -> FileReader:
            descriptor = os.open(self._index_path, os.O_RDONLY | os.O_CLOEXEC)
            data = os.pread(descriptor, MAX_INDEX_BYTES, 0)
            if digest.matches(data):
                return FileReader(descriptor, len(data))
            os.close(descriptor)
            raise ContentNotFoundError(digest)

        return await in_thread(work)
