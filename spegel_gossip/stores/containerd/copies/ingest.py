"""Writes one blob of a copy into containerd."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from dataclasses import dataclass

import trio

from spegel_gossip.interfaces.content import ContentMismatchError, ContentStoreError, PartialBlob
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.stores.containerd.copies import writeback
from spegel_gossip.stores.containerd.service import BlobWriter
from spegel_gossip.stores.containerd.store import ContainerdStore


@dataclass(frozen=True, slots=True)
class CopyIngest:
    """A `BlobSink`. The store reports no events for this download, so it is not mistaken for a pull."""

    store: ContainerdStore
    blob: Descriptor
    writer: BlobWriter

    file: PartialBlob | None
    """None if containerd's content directory is not mounted."""

    turns: trio.CapacityLimiter
    """Limits the calls that wait for the disk, which would otherwise take all of the link's threads."""

    @property
    def offset(self) -> int:
        return self.writer.offset

    @property
    def is_readable(self) -> bool:
        return self.file is not None

    def open(self) -> PartialBlob | None:
        return self.store.open_ingest(self.writer.ref, self.blob.size)

    async def write(self, data: bytes) -> None:
        async with self.turns:
            await self.store.link.run(self._write, data)

    def _write(self, data: bytes) -> None:
        self.writer.write(data)
        if self.file is not None:  # Otherwise the disk would idle until the commit, which waits for it.
            writeback.start_writeback(self.file.fileno())

    async def commit(self) -> None:
        try:
            async with self.turns:
                await self.store.link.run(self.writer.commit)
        except ContentMismatchError:  # The end of the lease would not remove these bytes.
            with suppress(ContentStoreError):
                await self.store.link.call(lambda service: service.abort(self.writer.ref))
            raise
        await self.store.size(self.blob.digest)  # Lists the blob without waiting for containerd's event.


@asynccontextmanager
async def open_ingest(
    store: ContainerdStore, blob: Descriptor, lease: str, turns: trio.CapacityLimiter
) -> AsyncIterator[CopyIngest]:
    """Begin a blob under a containerd lease, which protects it from garbage collection.

    A blob that already exists is only added to the lease, and its ingest is complete from the start.
    """
    link = store.link
    with closing(await link.call(lambda service: service.writer(blob, lease=lease))) as writer:
        async with turns:
            await link.run(writer.open)
        file = store.open_ingest(writer.ref, blob.size) if writer.offset < blob.size else None
        with nullcontext() if file is None else closing(file):
            yield CopyIngest(store, blob, writer, file, turns)
    if writer.offset < blob.size:  # A pull has taken over, and needs the space before the lease ends.
        with suppress(ContentStoreError):
            await link.call(lambda service: service.abort(writer.ref))
