"""The content store interface and its events.

`stores/containerd` and `stores/layout` implement it. "Not found" and "unavailable" are separate errors, so
that a containerd outage is never mistaken for a miss.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, Manifest, parse_manifest_untrusted
from spegel_gossip.oci.reference import Reference, TagName

if TYPE_CHECKING:
    from typing_extensions import TypeIs


class ContentStoreError(SpegelGossipError):
    """Base class of content store errors."""


class ContentNotFoundError(ContentStoreError):
    """The content is definitely not in the store."""

    def __init__(self, what: Digest | TagName) -> None:
        self.what = what
        super().__init__(f"{what} is not in the local content store")


class ContentStoreUnavailableError(ContentStoreError):
    """The store failed or is unreachable. This must not be treated as a miss."""


class ContentMismatchError(ContentStoreError):
    """Received content does not match its digest or size."""

    def __init__(self, digest: Digest, reason: str) -> None:
        self.digest = digest
        super().__init__(f"content does not match {digest}: {reason}")


@dataclass(frozen=True, slots=True)
class Availability:
    """Whether the store is usable, and why not."""

    is_connected: bool
    """The store's service (containerd) responds, and the initial listing is complete."""

    is_readable: bool
    """Stored blobs can be served, if only directly from disk."""

    reason: str = ""
    """The problem and its remedy, for logs, `/readyz` and `status`. Empty if healthy."""

    version: str = ""
    """The version of the store's service. Empty if unknown or not applicable."""


@dataclass(frozen=True, slots=True)
class PartialStatus:
    """The download progress of a blob, in bytes."""

    offset: int
    total: int
    """The full size; 0 while the store does not know it."""


@dataclass(frozen=True, slots=True)
class BlobAdded:
    """A complete blob was committed to the store."""

    digest: Digest
    size: int


@dataclass(frozen=True, slots=True)
class BlobRemoved:
    """A blob was removed from the store."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class TagChanged:
    """A tag now points to `target`, and its image is complete on this node.

    Complete means the manifest, config and all layers of at least one platform, or everything that an
    artifact's manifest references. A tag whose image is incomplete is reported as removed.
    """

    name: TagName
    target: Descriptor
    updated_at: float
    """When the store last recorded the tag, unix seconds by its own clock."""


@dataclass(frozen=True, slots=True)
class TagRemoved:
    """A tag no longer resolves here."""

    name: TagName


@dataclass(frozen=True, slots=True)
class ImageChanged:
    """An image record was created or updated. The image may be incomplete."""

    name: Reference
    """Has either a tag or a digest."""

    digest: Digest
    updated_at: float

    is_imported: bool = False
    """Whether the record itself shows that it came from an archive."""

    is_spare: bool = False
    """Copied from a peer for `--min-copies`: neither pulled nor imported here."""


@dataclass(frozen=True, slots=True)
class ImageRemoved:
    name: Reference


@dataclass(frozen=True, slots=True)
class PartialChanged:
    """An ingest was opened or has grown."""

    digest: Digest
    status: PartialStatus


@dataclass(frozen=True, slots=True)
class PartialRemoved:
    """An ingest ended, by commit or by abort."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class PartialLeft:
    """A writer closed an incomplete ingest. It grows again only if another pull resumes it."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class AvailabilityChanged:
    """The store's `Availability` changed."""

    availability: Availability


ContentEvent = (
    BlobAdded
    | BlobRemoved
    | TagChanged
    | TagRemoved
    | ImageChanged
    | ImageRemoved
    | PartialChanged
    | PartialRemoved
    | PartialLeft
    | AvailabilityChanged
)


@runtime_checkable
class BlobReader(Protocol):
    """An open, committed blob. It stays readable even if the blob is garbage-collected.

    Implemented by `FileReader`, and by `ServiceReader` where there is no file access.
    """

    @property
    def size(self) -> int:
        """Bytes in the whole blob."""

    def fileno(self) -> int | None:
        """Return the blob's file descriptor, or None if it can be read only with `read_at`."""

    async def read_at(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes from `offset`; empty only at the end.

        Raises:
            ContentStoreError: the read failed.
        """

    async def aclose(self) -> None:
        """Release the descriptor. Safe to call twice."""


def is_committed(source: object) -> TypeIs[BlobReader]:
    """Return whether an open source is a `BlobReader`; `isinstance` costs 40 µs more with Python 3.11."""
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


@runtime_checkable
class PartialBlob(Protocol):
    """A reader of a blob that is still being downloaded, in order. Implemented by `GrowingFile`."""

    @property
    def total(self) -> int:
        """The full size in bytes; 0 if unknown."""

    def fileno(self) -> int:
        """The descriptor of the growing file; it survives the commit."""

    def poll(self) -> PartialStatus | None:
        """Return the current progress, or None if the ingest was aborted.

        After the commit `offset` equals `total` and stays so.
        """

    async def change(self) -> None:
        """Wait until the ingest grows or ends. Changes can be missed, so callers must also poll."""

    async def aclose(self) -> None:
        """Release the descriptor. Safe to call twice."""


Emit = Callable[[ContentEvent], Awaitable[None]]


class ContentStore(Protocol):
    """The content on this node. Implemented by `ContainerdStore` and `LayoutStore`.

    `run` maintains an inventory and emits every change to it. The synchronous methods read that inventory and
    never block. The asynchronous ones may also check the disk or the service, so they find content whose
    event has not arrived yet.
    """

    def availability(self) -> Availability:
        """Return whether the store can be used now."""

    def blobs(self) -> Mapping[Digest, int]:
        """Return the held blobs with their sizes; a live view, do not keep it across an await."""

    def tags(self) -> Mapping[TagName, TagChanged]:
        """Return a live view of the tags whose images are complete on this node."""

    def partials(self) -> Mapping[Digest, PartialStatus]:
        """Return the open ingests; a live view."""

    async def size(self, digest: Digest) -> int:
        """Return the size of a held blob in bytes.

        Raises:
            ContentNotFoundError: the store lacks the blob.
            ContentStoreUnavailableError: the store gave no usable answer.
        """

    async def open(self, digest: Digest) -> BlobReader:
        """Open a held blob.

        Raises:
            ContentNotFoundError: the store lacks the blob.
            ContentStoreUnavailableError: the store gave no usable answer.
        """

    async def open_partial(self, digest: Digest) -> PartialBlob:
        """Open the ingest of a blob that is still arriving.

        Raises:
            ContentNotFoundError: there is no such ingest, or `partials` has it and its bytes cannot be read.
        """

    async def resolve(self, name: TagName) -> TagChanged:
        """Resolve a tag, provided that its image is complete on this node.

        Raises:
            ContentNotFoundError: the tag is unknown, or its image is incomplete.
            ContentStoreUnavailableError: the store gave no usable answer.
        """

    async def run(self, emit: Emit) -> None:
        """Track the store and emit its events until cancelled, reconnecting as needed."""


@runtime_checkable
class Ingest(Protocol):
    """Exclusive, sequential write access to one blob. Implemented by `LayoutIngest`.

    Always end it with `commit`, `abort` or `keep`. Further `abort` or `keep` calls do nothing.
    """

    @property
    def offset(self) -> int:
        """Number of bytes written so far, including those of a resumed ingest."""

    @property
    def total(self) -> int:
        """The full size in bytes; 0 if unknown."""

    async def write(self, data: bytes | memoryview) -> None:
        """Append bytes. A cancelled write either completes or does not start.

        Raises:
            ContentMismatchError: the data exceeds `total`. The ingest is aborted.
            ContentStoreUnavailableError: the disk failed or is full. Bytes already written are kept.
        """

    async def commit(self) -> None:
        """Verify the blob, sync it and add it to the store atomically.

        Raises:
            ContentMismatchError: the size or digest is wrong; the ingest was aborted.
            ContentStoreUnavailableError: the disk failed; the ingest was aborted.
        """

    async def abort(self) -> None:
        """Discard the ingest and its data."""

    async def keep(self) -> None:
        """Close the ingest. The next ingest of the same digest resumes at `offset`."""


class ContentWriter(Protocol):
    """Write access to a store. Only `LayoutWriter` implements it: containerd writes its own store."""

    async def open_ingest(self, ref: str, digest: Digest, total: int) -> Ingest | None:
        """Start or resume an ingest. Return None if the blob is already stored and verified.

        Waits while any other task or process is writing the same blob. Call it for every blob of an image,
        since it also protects existing blobs from `gc` until the image is tagged.

        Args:
            ref: the ingest's name, ending with the digest: `layer-sha256:…`
            digest: the blob's digest
            total: its size in bytes, or 0 if unknown

        Raises:
            ContentStoreUnavailableError: the store cannot be written.
        """

    async def tag(self, name: TagName, target: Descriptor) -> None:
        """Point a tag at a stored manifest or index, replacing its previous target.

        Raises:
            ContentNotFoundError: the store does not hold `target`.
            ContentStoreUnavailableError: the store cannot be written.
        """

    async def untag(self, name: TagName) -> None:
        """Remove a tag if it exists.

        Raises:
            ContentStoreUnavailableError: the store cannot be written.
        """


async def local_manifest(store: ContentStore, digest: Digest) -> Manifest | None:
    """Return a stored manifest, or None if the blob is missing, corrupt or not a manifest."""
    try:
        reader = await store.open(digest)
        try:
            content = await read_whole(reader) if reader.size <= MAX_MANIFEST_BYTES else b""
        finally:
            await reader.aclose()
        return parse_manifest_untrusted(content) if digest.matches(content) else None
    except (ContentStoreError, InvalidManifestError):
        return None
