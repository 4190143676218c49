"""containerd as a content store: the port, over the inventory, the disk and the socket.

Blobs are read from the content root. Where that cannot be read, their bytes come through containerd.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import structlog
import trio

from spegel_gossip.content import (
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
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.follower import ContainerdFollower
from spegel_gossip.stores.containerd.puller import ContainerdPuller
from spegel_gossip.stores.containerd.service import Link
from spegel_gossip.stores.containerd.space import DiskSpace, measure
from spegel_gossip.stores.content_root import BlobVanishedError, ContentRoot
from spegel_gossip.stores.inventory import InventoriedStore

log = structlog.get_logger(__name__)

MAX_SERVICE_READ = 4 * 1024 * 1024
"""Bytes that one `read_at` asks of the content service; it answers in messages of 1 MiB."""


class ContainerdStore(InventoriedStore):
    """What this node's containerd holds in one namespace.

    Serving what the inventory knows touches neither gRPC nor a thread: one open()
    and the kernel does the rest. While containerd is away the inventory of before
    stays, and the disk is served from.
    """

    def __init__(
        self, config: ContainerdConfig, *, on_wrong_blob: Callable[[Digest], None] = lambda _digest: None
    ) -> None:
        """Ask nothing yet."""
        super().__init__(f"containerd at {config.address} was not asked yet")
        self._follower = ContainerdFollower(config, self._inventory, on_wrong_blob=on_wrong_blob)
        self.link = self._follower.link
        """The connection to this containerd."""

        self.puller = ContainerdPuller(config, self.link)
        """Has this containerd pull, when an operator asks for it."""

    async def run(self, emit: Emit) -> None:
        """Follow containerd until cancelled, through every loss of its socket."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inventory.run_emitter, emit)
            await self._follower.run()

    def disk_space(self) -> DiskSpace | None:
        """Return the space on the content store's file system; None if that is not mounted here."""
        root = self._follower.disk.root
        return None if root is None else measure(root.path)

    async def open(self, digest: Digest) -> BlobReader:
        """Open a held blob."""
        size = await self.size(digest)
        root = self._follower.disk.root
        if root is not None:
            try:
                return root.open_blob(digest, size)
            except BlobVanishedError as exc:
                metrics.BLOBS_VANISHED.inc()
                log.warning(
                    "blob is listed by containerd but cannot be served", digest=str(digest), reason=exc.reason
                )
                self._follower.remove_blobs([digest])
                raise
        if not self.link.is_up:
            raise ContentStoreUnavailableError(self.availability().reason)
        return ServiceReader(self.link, digest, size)

    async def open_partial(self, digest: Digest) -> PartialBlob:
        """Open the ingest of a blob that is still arriving."""
        await trio.lowlevel.checkpoint()
        root = self._follower.disk.root
        if root is None:
            # Only the disk shows an ingest's bytes; the content service reads committed blobs. But
            # that there is one it says, and then `partials` has it.
            if digest not in self._inventory.partials and self.link.is_up:
                self._follower.ingests.compare(await self.link.ask(lambda service: service.ingests()))
            raise ContentNotFoundError(digest)
        return self._follower.ingests.open(root, digest)

    async def resolve(self, name: TagName) -> TagChanged:
        """Return what a tag names here, only while its whole image is here."""
        if name not in self._inventory.tags:
            await self._follower.look_for_image(str(name))
        if name not in self._inventory.tags:
            raise ContentNotFoundError(name)
        return self._inventory.tags[name]

    async def _look_further(self, digest: Digest) -> int:
        root = self._follower.disk.root
        # The common miss, answered without containerd: what is not on disk is not held.
        if root is not None and self._size_on_disk(root, digest) is None:
            raise ContentNotFoundError(digest)
        await self._follower.look_for_blobs([digest])
        if digest not in self._inventory.blobs:
            raise ContentNotFoundError(digest)
        return self._inventory.blobs[digest]

    def _size_on_disk(self, root: ContentRoot, digest: Digest) -> int | None:
        try:
            size = root.blob_size(digest)
        except OSError as exc:
            raise ContentStoreUnavailableError(f"{root.path} cannot be read: {exc}") from exc
        is_unmade = not self._inventory.blobs and root.is_to_come()
        if size is None and not (is_unmade or root.path.is_dir()):
            raise ContentStoreUnavailableError(f"{root.path} is gone: mount the content root again")
        return size


@dataclass(frozen=True, slots=True)
class ServiceReader:
    """A committed blob where the content root is not mounted: its bytes come by gRPC."""

    link: Link
    digest: Digest
    size: int
    """Bytes in the whole blob."""

    def fileno(self) -> None:
        """None: there is no file."""

    async def read_at(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes from `offset`."""
        count = min(length, self.size - offset, MAX_SERVICE_READ)
        if count <= 0:
            await trio.lowlevel.checkpoint()
            return b""
        data = await self.link.ask(lambda service: service.read(self.digest, offset, count))
        if data is None:
            raise ContentNotFoundError(self.digest)
        return data

    async def aclose(self) -> None:
        """Nothing to release."""
        await trio.lowlevel.checkpoint()
