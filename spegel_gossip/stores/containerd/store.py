"""The `ContentStore` implementation for containerd.

Blobs are read from the content directory, or over gRPC if that directory is not readable.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import structlog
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
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores import metrics
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.copies.hidden import UnwrappingReader
from spegel_gossip.stores.containerd.link import ContainerdLink
from spegel_gossip.stores.containerd.puller import ContainerdPuller
from spegel_gossip.stores.containerd.service import pull_sources_in
from spegel_gossip.stores.containerd.watcher import ContainerdWatcher
from spegel_gossip.stores.content_root import ContentRoot, WrongBlobSizeError
from spegel_gossip.stores.ingests import GrowingFile
from spegel_gossip.stores.inventory import InventoriedStore
from spegel_gossip.util.paths import is_dir

log = structlog.get_logger(__name__)

MAX_SERVICE_READ = 4 * 1024 * 1024
"""The maximum number of bytes that one `read_at` call fetches from containerd over gRPC."""


class ContainerdStore(InventoriedStore):
    """A `ContentStore` that serves the content of one containerd namespace.

    Serving a known blob takes one open(), with no gRPC call or thread. While containerd is down, the last
    inventory stays valid and blobs are served from disk.
    """

    def __init__(
        self, config: ContainerdConfig, *, on_wrong_blob: Callable[[Digest], None] = lambda _digest: None
    ) -> None:
        super().__init__(f"not yet connected to containerd at {config.address}")
        self._watcher = ContainerdWatcher(config, self._inventory, on_wrong_blob=on_wrong_blob)
        self.link = self._watcher.link
        self.verifier = self._watcher.verifier
        """The caller must start the verifier's task, which `run` does not include."""

        self.puller = ContainerdPuller(config, self.link)

    async def run(self, emit: Emit) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inventory.run_emitter, emit)
            await self._watcher.run()

    def require_listed(self) -> None:
        """Raise `ContentStoreUnavailableError` unless `blobs` has all of containerd's content."""
        if not self.availability().is_connected:
            raise ContentStoreUnavailableError(
                "the mirror is not connected to containerd, or has not listed its content yet"
            )

    def content_directory(self) -> Path | None:
        """Return the content store's directory, or None if it is not mounted."""
        root = self._watcher.disk.root
        return None if root is None else root.path

    async def known_manifest(self, digest: Digest) -> Manifest | None:
        if digest not in self._inventory.blobs or not (manifest := self._watcher.manifests.verified(digest)):
            return None
        await trio.lowlevel.checkpoint()  # Callers walk thousands of images.
        return manifest

    async def open(self, digest: Digest) -> BlobReader:
        size = await self.size(digest)
        # The wrapper comes first, because containerd may have collected the manifest itself unnoticed.
        if (wrapper := self._watcher.hidden.wrapper_of(digest)) is not None:
            with suppress(ContentNotFoundError):
                return UnwrappingReader(self._open_stored(wrapper, await self.size(wrapper)), size)
        return self._open_stored(digest, size)

    def _open_stored(self, digest: Digest, size: int) -> BlobReader:
        root = self._watcher.disk.root
        if root is not None:
            try:
                return root.open_blob(digest, size)
            except ContentNotFoundError as exc:
                metrics.BLOBS_VANISHED.inc()
                # A missing file is normal, because the inventory learns of a deletion a moment later.
                if isinstance(exc, WrongBlobSizeError):
                    log.warning(
                        "cannot serve a blob that containerd lists, because its file is damaged",
                        digest=str(digest),
                        reason=exc.reason,
                    )
                self._watcher.remove_blobs([digest])
                raise
        if not self.link.is_up:
            raise ContentStoreUnavailableError(self.availability().reason)
        return ServiceReader(self.link, digest, size)

    async def open_partial(self, digest: Digest) -> PartialBlob:
        root = self._watcher.disk.root
        if root is None:
            # An ingest's bytes can only be read from disk. The API still lists it, so update `partials`.
            if digest not in self._inventory.partials and self.link.is_up:
                self._watcher.ingests.replace_all(await self.link.call(lambda service: service.ingests()))
            raise ContentNotFoundError(digest)
        return self._watcher.ingests.open(root, digest)

    def open_ingest(self, ref: str, size: int) -> PartialBlob | None:
        """Open the file of the download named `ref`. Return None if the file is missing or unreadable."""
        if (root := self._watcher.disk.root) is not None:
            with suppress(OSError):
                for ingest_id in root.ingest_ids():
                    if root.ingest_ref(ingest_id).endswith(f"/{ref}"):
                        return GrowingFile(root.ingest_data(ingest_id), size)
        return None

    async def resolve(self, name: TagName) -> TagChanged:
        if name not in self._inventory.tags:
            await self._watcher.refresh_image(str(name))
        if name not in self._inventory.tags:
            raise ContentNotFoundError(name)
        return self._inventory.tags[name]

    async def refresh_image(self, name: str) -> None:
        """Add an image record and its hidden manifests to the inventory, ahead of containerd's event."""
        await self._watcher.refresh_image(name)

    async def stored_at(self, digest: Digest) -> float | None:
        """Return the Unix time at which a blob arrived, or None if the store lacks it."""
        stored = self._watcher.hidden.wrapper_of(digest) or digest
        return await self.link.call(lambda service: service.blob_created_at(stored))

    async def pull_sources(self, digest: Digest) -> set[str]:
        """Return each `host/repository` from which containerd pulled a blob. Empty for an imported blob."""
        labels = await self.link.call(lambda service: service.blob_labels(digest))
        if labels is None:
            raise ContentNotFoundError(digest)
        return pull_sources_in(labels)

    async def _size_from_backend(self, digest: Digest) -> int:
        root = self._watcher.disk.root
        # The common miss needs no gRPC call: the file does not exist.
        if root is not None and self._size_on_disk(root, digest) is None:
            raise ContentNotFoundError(digest)
        await self._watcher.refresh_blobs([digest])
        if digest not in self._inventory.blobs:
            raise ContentNotFoundError(digest)
        return self._inventory.blobs[digest]

    def _size_on_disk(self, root: ContentRoot, digest: Digest) -> int | None:
        try:
            size = root.blob_size(digest)
        except OSError as exc:
            raise ContentStoreUnavailableError(
                f"the content directory {root.path} cannot be read: {exc}"
            ) from exc
        is_new_store = not self._inventory.blobs and root.is_not_created_yet()
        if size is None and not (is_new_store or is_dir(root.path)):
            raise ContentStoreUnavailableError(
                f"the content directory {root.path} no longer exists: mount it again"
            )
        return size


@dataclass(frozen=True, slots=True)
class ServiceReader:
    """Reads a committed blob over gRPC when the content directory is not mounted."""

    link: ContainerdLink
    digest: Digest
    size: int

    def fileno(self) -> None:
        """Return None, because a blob that is read over gRPC has no file descriptor."""

    async def read_at(self, offset: int, length: int) -> bytes:
        count = min(length, self.size - offset, MAX_SERVICE_READ)
        if count <= 0:
            await trio.lowlevel.checkpoint()
            return b""
        data = await self.link.call(lambda service: service.read(self.digest, offset, count))
        if data is None:
            raise ContentNotFoundError(self.digest)
        return data

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()
