"""Writes one blob of a copy into containerd."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.content import ContentStoreError, PartialBlob
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.stores.containerd.service import BlobWriter
from spegel_gossip.stores.containerd.store import ContainerdStore

CLEANUP_TIMEOUT: Final = 2.0
"""Seconds for which a copy that has failed or is cancelled waits for containerd to delete its leftovers."""


@dataclass(frozen=True, slots=True)
class CopyIngest:
    """A `BlobSink`. The store reports no events for it, so nothing takes it for a pull's download."""

    store: ContainerdStore
    blob: Descriptor
    writer: BlobWriter

    turns: trio.CapacityLimiter
    """Limits the calls that wait for the disk, which would otherwise take all of the link's threads."""

    @property
    def offset(self) -> int:
        return self.writer.offset

    @property
    def is_readable(self) -> bool:
        return self.store.disk_space() is not None

    def open(self) -> PartialBlob | None:
        return self.store.open_ingest(self.writer.ref, self.blob.size)

    async def write(self, data: bytes) -> None:
        async with self.turns:
            await self.store.link.run(self.writer.write, data)

    async def commit(self) -> None:
        async with self.turns:
            await self.store.link.run(self.writer.commit)
        await self.store.size(self.blob.digest)  # Lists the blob without waiting for containerd's event.


@asynccontextmanager
async def open_ingest(
    store: ContainerdStore, blob: Descriptor, lease: str, turns: trio.CapacityLimiter
) -> AsyncIterator[CopyIngest]:
    """Begin a blob under a lease, which protects it from garbage collection.

    A blob that already exists is only added to the lease, and its ingest is complete from the start.
    """
    link = store.link
    with closing(await link.call(lambda service: service.writer(blob, lease=lease))) as writer:
        async with turns:
            await link.run(writer.open)
        yield CopyIngest(store, blob, writer, turns)
    if writer.offset < blob.size:  # A pull has taken over, and needs the space before the lease ends.
        with suppress(ContentStoreError):
            await link.call(lambda service: service.abort(writer.ref))
