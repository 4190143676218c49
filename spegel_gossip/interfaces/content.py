"""The content store interface and its events.

`stores/containerd` and `stores/layout` implement it. "Not found" and "unavailable" are separate errors, so
that a containerd outage is never mistaken for a miss.
"""

import re
from collections.abc import Awaitable, Callable, Mapping, Set
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol, TypeIs, runtime_checkable

from spegel_gossip.errors import Explanation, SpegelGossipError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, Manifest, parse_manifest_untrusted
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.oci.walk import Follow, Visit, all_entries, walk


class ContentStoreError(SpegelGossipError):
    """Base class of content store errors."""


class ContentNotFoundError(ContentStoreError):
    """The requested blob or tag is not in the store."""

    def __init__(self, what: Digest | TagName) -> None:
        self.what = what
        super().__init__(f"{what} is not in the local content store")


class ContentStoreUnavailableError(ContentStoreError):
    """The store failed or is unreachable. Callers must not treat this as missing content."""


class ContentMismatchError(ContentStoreError):
    """Received content does not match its digest or size."""

    def __init__(self, digest: Digest, reason: str) -> None:
        self.digest = digest
        super().__init__(f"content does not match {digest}: {reason}")


@dataclass(frozen=True, slots=True)
class Availability:
    """Whether the content store is usable, with the reason if it is not."""

    is_connected: bool
    """Whether the backend (containerd or an OCI layout) is reachable and its initial listing is complete."""

    is_readable: bool
    """Whether stored blobs can be served. They can be read from disk even while containerd is down."""

    problem: Explanation | None = None

    version: str = ""
    """The version of containerd. Empty if it is unknown, or if the store is an image layout."""

    @property
    def reason(self) -> str:
        """The problem and its remedy as one text, which is empty if the store is healthy."""
        return "" if self.problem is None else str(self.problem)


@dataclass(frozen=True, slots=True)
class PartialStatus:
    """The download progress of a blob, in bytes."""

    offset: int
    total: int
    """The blob's full size in bytes, or 0 if the size is not known yet."""


@dataclass(frozen=True, slots=True)
class BlobAdded:
    """Emitted when a complete blob is committed to the store."""

    digest: Digest
    size: int

    is_hidden: bool = False
    """Whether it is one of `ContentStore.hidden`. Another event follows once the runtime stores it too."""


@dataclass(frozen=True, slots=True)
class BlobRemoved:
    """Emitted when a blob is removed from the store."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class TagChanged:
    """Emitted when a tag is added or changed, provided that its image is complete on this node.

    Complete means the manifest, config and all layers of at least one platform, or everything that an
    artifact's manifest references. A tag whose image is incomplete is reported as removed.
    """

    name: TagName
    target: Descriptor
    updated_at: float
    """The time at which the store last updated the tag, as a Unix timestamp."""


@dataclass(frozen=True, slots=True)
class TagRemoved:
    """Emitted when a tag is deleted, or when its image is no longer complete on this node."""

    name: TagName


@dataclass(frozen=True, slots=True)
class ImageChanged:
    """Emitted when an image record is created or updated. The image may be incomplete."""

    name: Reference
    """The image's name, with either a tag or a digest but not both."""

    digest: Digest
    updated_at: float

    is_imported: bool = False
    """Whether the image was imported from an archive, according to its annotations in containerd."""

    is_spare: bool = False
    """Whether the image was replicated from a peer for `--min-copies`, rather than pulled or imported."""


@dataclass(frozen=True, slots=True)
class ImageRemoved:
    name: Reference


@dataclass(frozen=True, slots=True)
class ForeignImageStored:
    """Emitted when another namespace of containerd stores an image. This store does not change."""

    name: Reference


@dataclass(frozen=True, slots=True)
class PartialChanged:
    """Emitted when a blob's download starts or makes progress."""

    digest: Digest
    status: PartialStatus


@dataclass(frozen=True, slots=True)
class PartialRemoved:
    """Emitted when a blob's download ends, whether it succeeded or was aborted."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class PartialInterrupted:
    """Emitted when a blob's download is interrupted. The data stays on disk for another pull to resume."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class AvailabilityChanged:
    """Emitted when the store's `Availability` changes."""

    availability: Availability


type ContentEvent = (
    BlobAdded
    | BlobRemoved
    | TagChanged
    | TagRemoved
    | ImageChanged
    | ImageRemoved
    | ForeignImageStored
    | PartialChanged
    | PartialRemoved
    | PartialInterrupted
    | AvailabilityChanged
)


class BlobReader(Protocol):
    """A reader for a complete blob. An open file stays readable even if the blob is garbage-collected.

    Implemented by `FileReader`, and by `ServiceReader` where there is no file access.
    """

    @property
    def size(self) -> int:
        """The blob's size in bytes."""

    def fileno(self) -> int | None:
        """Return the blob's file descriptor, or None if it can be read only with `read_at`."""

    async def read_at(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes from `offset`. The result is empty only at the end of the blob.

        Raises:
            ContentStoreError: the read failed.
        """

    async def aclose(self) -> None:
        """Close the reader. Calling this twice is safe."""


def pull_source(name: Reference) -> str:
    """Return the `host/repository` that containerd records for a pull of this name. It omits the port."""
    host = re.sub(r":[0-9]+$", "", name.registry).strip("[]")
    return f"{host}/{name.repository}"


def is_committed(source: object) -> TypeIs[BlobReader]:
    """Return whether `source` is a `BlobReader`, which reads a complete blob.

    An `isinstance` check of a runtime protocol would be slower.
    """
    return hasattr(source, "read_at")


async def read_whole(reader: BlobReader) -> bytes:
    """Read a small blob into memory. The result is short if the file was truncated.

    Raises:
        ContentStoreError: the read failed.
    """
    content = bytearray()
    while len(content) < reader.size:
        data = await reader.read_at(len(content), reader.size - len(content))
        if not data:
            break
        content += data
    return bytes(content)


class PartialBlob(Protocol):
    """A reader for a blob that is still being downloaded. Implemented by `GrowingFile`."""

    @property
    def status(self) -> PartialStatus:
        """The download's progress when it was opened. The store's events report the rest."""

    def fileno(self) -> int:
        """Return the file descriptor of the download's data. It stays valid after the download completes."""

    def close(self) -> None: ...

    async def aclose(self) -> None:
        """Close the reader. Calling this twice is safe."""


type Emit = Callable[[ContentEvent], Awaitable[None]]


class ContentStore(Protocol):
    """Read access to this node's blobs and tags. Implemented by `ContainerdStore` and `LayoutStore`.

    `run` maintains an inventory and emits every change to it. The synchronous methods read that inventory and
    never block. The asynchronous ones may also check the disk or the service, so they find content whose
    event has not arrived yet. They raise `ContentNotFoundError` if the content is missing, and
    `ContentStoreUnavailableError` if the store failed or is unreachable.
    """

    def availability(self) -> Availability:
        """Return whether the store can be used now."""

    def blobs(self) -> Mapping[Digest, int]:
        """Return the size of each stored blob. The mapping is a live view, which can change at any await."""

    def hidden(self) -> Set[Digest]:
        """Return a live view of the manifests among `blobs` that the runtime lacks, and would download."""

    def tags(self) -> Mapping[TagName, TagChanged]:
        """Return a live view of the tags whose images are complete on this node."""

    def partials(self) -> Mapping[Digest, PartialStatus]:
        """Return a live view of the progress of each blob that is being downloaded."""

    async def known_manifest(self, digest: Digest) -> Manifest | None:
        """Return a stored manifest if the store has it in memory, parsed and verified."""

    async def size(self, digest: Digest) -> int:
        """Return the size of a stored blob in bytes."""

    async def open(self, digest: Digest) -> BlobReader:
        """Open a stored blob for reading."""

    async def open_partial(self, digest: Digest) -> PartialBlob:
        """Open a blob that is being downloaded. It counts as missing if its file is not accessible."""

    async def resolve(self, name: TagName) -> TagChanged:
        """Return the manifest descriptor that a tag points to. An incomplete image counts as missing."""

    async def run(self, emit: Emit) -> None:
        """Watch the store for changes and pass each one to `emit`, until cancelled."""


@runtime_checkable
class Ingest(Protocol):
    """Exclusive, sequential write access to one blob. Implemented by `LayoutIngest`.

    Always end it with `commit`, `abort` or `keep`. Further `abort` or `keep` calls do nothing.
    """

    @property
    def offset(self) -> int:
        """The number of bytes of the blob on disk, including any left by an earlier, interrupted download."""

    @property
    def total(self) -> int:
        """The blob's full size in bytes, or 0 if unknown."""

    async def write(self, data: bytes | memoryview) -> None:
        """Append bytes to the blob. Cancellation never interrupts a write that has started.

        Raises:
            ContentMismatchError: the data exceeds `total`. The ingest is aborted.
            ContentStoreUnavailableError: the disk failed or is full. Bytes already written are kept.
        """

    async def commit(self) -> None:
        """Verify the blob, flush it to disk and add it to the store atomically.

        Raises:
            ContentMismatchError: the size or digest is wrong. The data is discarded.
            ContentStoreUnavailableError: the disk failed or is full. The ingest is closed.
        """

    async def abort(self) -> None:
        """Abandon the unfinished blob, and delete the bytes written so far."""

    async def keep(self) -> None:
        """Stop writing the blob, but keep its data so that a later download can resume at `offset`."""


class ContentWriter(Protocol):
    """Write access to a store. Only `LayoutWriter` implements it: containerd writes its own store."""

    async def open_ingest(self, ref: str, digest: Digest, total: int) -> Ingest | None:
        """Start or resume writing a blob. Return None if the blob is already stored and verified.

        Waits while any other task or process is writing the same blob. Call it for every blob of an image,
        since it also protects existing blobs from `gc` until the image is tagged.

        `ref` names the ingest and ends with the digest, as in `layer-sha256:…`. `total` is the blob's size in
        bytes, or 0 if unknown.

        Raises:
            ContentStoreUnavailableError: the store cannot be written.
        """

    async def tag(self, name: TagName, target: Descriptor) -> None:
        """Point a tag at a stored manifest or index, replacing its previous target.

        Raises:
            ContentNotFoundError: the store does not hold `target`.
            ContentStoreUnavailableError: the store cannot be written.
        """


async def local_document(store: ContentStore, digest: Digest) -> bytes | None:
    """Read a stored manifest or config. Return None if it is missing, unreadable, too large or corrupt."""
    try:
        reader = await store.open(digest)
        try:
            content = await read_whole(reader) if reader.size <= MAX_MANIFEST_BYTES else b""
        finally:
            await reader.aclose()
    except ContentStoreError:
        return None
    return content if digest.matches(content) else None


_MAX_CACHED_BYTES = 64 << 10
_parse_cached = lru_cache(16)(parse_manifest_untrusted)
"""Several components read a new image's manifests, once for each of its names."""


async def local_manifest(store: ContentStore, digest: Digest) -> Manifest | None:
    """Read and parse a stored manifest. Return None if it is missing, unreadable or invalid."""
    if (known := await store.known_manifest(digest)) is not None:
        return known
    if (content := await local_document(store, digest)) is None:
        return None
    try:
        return (_parse_cached if len(content) <= _MAX_CACHED_BYTES else parse_manifest_untrusted)(content)
    except InvalidManifestError:
        return None


async def walk_local(store: ContentStore, root: Digest, follow: Follow = all_entries) -> list[Visit]:
    """Walk an image's manifests, reading those that the store's inventory lists."""

    async def read(digest: Digest) -> Manifest | None:
        return await local_manifest(store, digest) if digest in store.blobs() else None

    return await walk(root, read, follow)
