"""An in-memory content store for testing the other components.

It passes the same conformance tests as the real stores.
"""

import ctypes
import os
from collections.abc import Mapping

import trio

from spegel_gossip.interfaces.content import (
    Availability,
    AvailabilityChanged,
    BlobAdded,
    BlobRemoved,
    ContentEvent,
    ContentNotFoundError,
    ContentStoreUnavailableError,
    Emit,
    PartialChanged,
    PartialInterrupted,
    PartialRemoved,
    PartialStatus,
    TagChanged,
    TagRemoved,
)
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import Manifest, parse_manifest_untrusted
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.wholeness import wholeness

_LIBC = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC = 1


class MemoryStore:
    """Blobs, tags and ingests in memory, changed by the test that owns it."""

    def __init__(self, *, has_descriptors: bool = True) -> None:
        """Start empty and available.

        Args:
            has_descriptors: if False, blobs are readable only with `read_at`, as when containerd's content
                directory is not mounted
        """
        self._has_descriptors = has_descriptors
        self._data: dict[Digest, bytes] = {}
        self._blobs: dict[Digest, int] = {}
        self._images: dict[TagName, TagChanged] = {}
        self._tags: dict[TagName, TagChanged] = {}
        self._ingests: dict[Digest, MemoryIngest] = {}
        self._partials: dict[Digest, PartialStatus] = {}
        self._availability = Availability(is_connected=True, is_readable=True)
        self._news: list[ContentEvent] = []
        self._woken = trio.Event()
        self._is_followed = False

    # Methods for tests to change the content.

    def add_blob(self, data: bytes) -> Digest:
        """Commit a blob and return its digest."""
        digest = Digest.of(data)
        self._commit(digest, data)
        return digest

    def corrupt(self, digest: Digest, *, size: int | None = None) -> None:
        """Replace a blob's bytes with zeros, without an event."""
        self._data[digest] = bytes(len(self._data[digest]) if size is None else size)

    def remove_blob(self, digest: Digest) -> None:
        """Remove a blob, as garbage collection does. Open readers keep working."""
        del self._data[digest]
        del self._blobs[digest]
        self._emit(BlobRemoved(digest))
        self._update_tags()

    def tag(self, name: TagName, target: Descriptor, *, updated_at: float = 0.0) -> None:
        """Point a tag at a manifest. The tag is published once its image is complete."""
        self._images[name] = TagChanged(name, target, updated_at)
        self._update_tags()

    def untag(self, name: TagName) -> None:
        del self._images[name]
        self._update_tags()

    def begin_ingest(self, digest: Digest, *, total: int = 0) -> MemoryIngest:
        """Start a blob download. `total` is 0 if the size is unknown."""
        ingest = MemoryIngest(self, digest, total)
        self._ingests[digest] = ingest
        self._progress(ingest)
        return ingest

    def set_availability(self, availability: Availability) -> None:
        """Simulate an outage of the store, or its recovery."""
        self._availability = availability
        self._emit(AvailabilityChanged(availability))

    # The ContentStore interface.

    def availability(self) -> Availability:
        return self._availability

    def blobs(self) -> Mapping[Digest, int]:
        return self._blobs

    def hidden(self) -> frozenset[Digest]:
        return frozenset()

    def tags(self) -> Mapping[TagName, TagChanged]:
        return self._tags

    def partials(self) -> Mapping[Digest, PartialStatus]:
        return self._partials

    async def known_manifest(self, _digest: Digest) -> None:
        return None

    async def size(self, digest: Digest) -> int:
        await trio.lowlevel.checkpoint()
        return len(self._read(digest))

    async def open(self, digest: Digest) -> MemoryReader:
        await trio.lowlevel.checkpoint()
        return MemoryReader(self._read(digest), has_descriptor=self._has_descriptors)

    async def open_partial(self, digest: Digest) -> MemoryPartial:
        await trio.lowlevel.checkpoint()
        if digest not in self._ingests:
            raise ContentNotFoundError(digest)
        return MemoryPartial(self._ingests[digest])

    async def resolve(self, name: TagName) -> TagChanged:
        await trio.lowlevel.checkpoint()
        if name in self._tags:
            return self._tags[name]
        if not self._availability.is_connected:
            raise ContentStoreUnavailableError(self._availability.reason)
        raise ContentNotFoundError(name)

    async def run(self, emit: Emit) -> None:
        """Emit the current content, and then every change, until cancelled."""
        self._news = [
            AvailabilityChanged(self._availability),
            *(BlobAdded(digest, size) for digest, size in self._blobs.items()),
            *self._tags.values(),
            *(PartialChanged(digest, status) for digest, status in self._partials.items()),
        ]
        self._is_followed = True
        try:
            while True:
                batch, self._news = self._news, []
                for event in batch:
                    await emit(event)
                if not self._news:
                    self._woken = trio.Event()
                    await self._woken.wait()
        finally:
            self._is_followed = False

    # Event delivery.

    def _read(self, digest: Digest) -> bytes:
        if digest in self._data and self._availability.is_readable:
            return self._data[digest]
        if self._availability.is_connected:
            raise ContentNotFoundError(digest)
        raise ContentStoreUnavailableError(self._availability.reason)

    def _commit(self, digest: Digest, data: bytes) -> None:
        self._data[digest] = data
        self._blobs[digest] = len(data)
        self._emit(BlobAdded(digest, len(data)))
        self._update_tags()

    def _progress(self, ingest: MemoryIngest) -> None:
        self._partials[ingest.digest] = ingest.status
        self._emit(PartialChanged(ingest.digest, ingest.status))

    def _end_ingest(self, ingest: MemoryIngest) -> None:
        if self._ingests.get(ingest.digest) is ingest:
            del self._ingests[ingest.digest]
            del self._partials[ingest.digest]
            self._emit(PartialRemoved(ingest.digest))

    def _update_tags(self) -> None:
        for name in self._tags.keys() - self._images.keys():
            del self._tags[name]
            self._emit(TagRemoved(name))
        for name, image in self._images.items():
            if not self._is_complete(image.target.digest):
                if self._tags.pop(name, None) is not None:
                    self._emit(TagRemoved(name))
            elif self._tags.get(name) != image:
                self._tags[name] = image
                self._emit(image)

    def _is_complete(self, root: Digest) -> bool:
        try:
            verdict = wholeness(root, is_held=self._data.__contains__, manifest=self._manifest)
        except InvalidManifestError:
            return False
        return verdict.is_whole

    def _manifest(self, digest: Digest) -> Manifest:
        return parse_manifest_untrusted(self._data[digest])

    def _emit(self, event: ContentEvent) -> None:
        # Events before `run` are not needed, because it starts by emitting the whole inventory.
        if self._is_followed:
            self._news.append(event)
            self._woken.set()


def _open_unnamed_file() -> int:
    """Return the descriptor of an empty file in memory. Some builds of Python lack `os.memfd_create`."""
    descriptor = _LIBC.memfd_create(b"blob", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "memfd_create failed")
    return descriptor


class MemoryIngest:
    """A blob download that the test advances step by step."""

    def __init__(self, store: MemoryStore, digest: Digest, total: int) -> None:
        self.digest = digest
        self.total = total
        self._store = store
        self._data = bytearray()
        self._is_committed = False
        self.descriptor = _open_unnamed_file()

    @property
    def status(self) -> PartialStatus:
        total = len(self._data) if self._is_committed else self.total
        return PartialStatus(len(self._data), total)

    def write(self, data: bytes) -> None:
        """Append downloaded bytes."""
        self._data += data
        os.pwrite(self.descriptor, data, len(self._data) - len(data))
        self._store._progress(self)  # the two classes share their state

    def commit(self) -> None:
        """Commit the blob. As in containerd, this fails if the digest does not match."""
        if not self.digest.matches(bytes(self._data)):
            raise ValueError(f"{len(self._data)} bytes do not have the digest {self.digest}")
        self._is_committed = True
        self._store._commit(self.digest, bytes(self._data))
        self._close()

    def keep(self) -> None:
        """Stop writing, but keep the data so that another pull can resume."""
        self._store._emit(PartialInterrupted(self.digest))

    def abort(self) -> None:
        """Discard the download."""
        self._close()

    def _close(self) -> None:
        self._store._end_ingest(self)
        os.close(self.descriptor)


class MemoryPartial:
    """The `PartialBlob` view of a `MemoryIngest`."""

    def __init__(self, ingest: MemoryIngest) -> None:
        self.status = ingest.status
        self._descriptor = os.dup(ingest.descriptor)

    def fileno(self) -> int:
        return self._descriptor

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    async def aclose(self) -> None:
        self.close()


class MemoryReader:
    """An open blob, which stays readable after it is removed from the store."""

    def __init__(self, data: bytes, *, has_descriptor: bool) -> None:
        self._data = data
        self._descriptor = -1
        if has_descriptor:
            self._descriptor = _open_unnamed_file()
            os.write(self._descriptor, data)

    @property
    def size(self) -> int:
        return len(self._data)

    def fileno(self) -> int | None:
        return None if self._descriptor < 0 else self._descriptor

    async def read_at(self, offset: int, length: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return self._data[offset : offset + length]

    async def aclose(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
