"""The in-memory inventory of a store's content, which emits an event for each change."""

import re
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Mapping, Set
from dataclasses import dataclass, field, replace

import trio

from spegel_gossip.errors import Explanation
from spegel_gossip.interfaces.content import (
    Availability,
    AvailabilityChanged,
    BlobAdded,
    BlobRemoved,
    ContentEvent,
    Emit,
    ForeignImageStored,
    ImageChanged,
    ImageRemoved,
    PartialChanged,
    PartialInterrupted,
    PartialRemoved,
    PartialStatus,
    TagChanged,
    TagRemoved,
)
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.reference import DOCKER_HUB, Reference, TagName
from spegel_gossip.stores import metrics

_DIGEST_AT_END = re.compile(r"(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$")

EMIT_BURST = 64
"""The number of events to emit before yielding to the event loop. Startup produces tens of thousands."""


@dataclass(frozen=True, slots=True)
class HiddenManifest:
    """A manifest that is stored as the first `size` bytes of another blob, its `wrapper`."""

    digest: Digest
    size: int
    wrapper: Digest


@dataclass(frozen=True, slots=True)
class ImageRecord:
    """An image name and the manifest or index that it points to."""

    name: str
    target: Descriptor
    updated_at: float
    """The time at which the store last updated the image record, as a Unix timestamp."""

    is_imported: bool = field(default=False, kw_only=True)

    spare_of: str | None = None
    """The original image's name if this record is an extra copy made for `--min-copies`, or else None.

    For such a copy, `target` and `updated_at` describe the original image.
    """

    hidden: tuple[HiddenManifest, ...] = field(default=(), kw_only=True)

    reference: Reference | None = field(init=False)

    def __post_init__(self) -> None:
        # Parsed once: records are created in threads and read often on the event loop.
        object.__setattr__(self, "reference", reference_of(self.spare_of or self.name))

    @property
    def tag(self) -> TagName | None:
        return None if self.reference is None else self.reference.tag_name


@dataclass(frozen=True, slots=True)
class IngestRecord:
    """A download in progress as reported by containerd's API: its name, bytes written and expected size."""

    ref: str
    offset: int
    total: int


def reference_of(name: str) -> Reference | None:
    """Parse the name of an image record into a reference with either a tag or a digest.

    Returns None for a name without a registry, such as an image ID or `team/app:v1`. Pulled images always
    have a registry in their name, so defaulting to Docker Hub would misattribute a local image.
    """
    host, slash, _ = name.partition("/")
    if not slash or not ("." in host or ":" in host or host == "localhost"):
        return None
    try:
        reference = Reference.parse(name)
    except InvalidReferenceError:
        return None
    return reference if reference.digest is None else replace(reference, tag=None)


def tag_of(name: str) -> TagName | None:
    """Parse an image name from an OCI layout or archive as a tag, or return None if it is not a tag.

    Docker's short form `team/app:v1` is customary in these files, so it is accepted.
    """
    reference = reference_of(name) or (reference_of(f"{DOCKER_HUB}/{name}") if "/" in name else None)
    return None if reference is None else reference.tag_name


def digest_of_ref(ref: str) -> Digest | None:
    """Extract the digest from a download's name, such as `layer-sha256:…`. Return None if there is none."""
    match = _DIGEST_AT_END.search(ref)
    return None if match is None else Digest.parse(match[0])


class Inventory:
    """An in-memory record of a store's blobs, tags, images, partial downloads and availability.

    Each update is synchronous and queues its event in the same step, so replaying the events reproduces the
    inventory. `run_emitter` drains the queue.
    """

    def __init__(self, availability: Availability) -> None:
        self.blobs: dict[Digest, int] = {}
        self.hidden: set[Digest] = set()
        """The `blobs` that the backend stores only under another digest. A blob joins without an event."""
        self.tags: dict[TagName, TagChanged] = {}
        self.partials: dict[Digest, PartialStatus] = {}
        self.images: dict[Reference, ImageChanged] = {}
        self.availability = availability
        self.revision = 0
        """Increases whenever the store may have changed, so that a reader can skip a new listing."""
        self._events: deque[ContentEvent] = deque([AvailabilityChanged(availability)])
        self._wakeup = trio.Event()

    def is_stored(self, digest: Digest) -> bool:
        """Return whether the backend has a blob under its own digest."""
        return digest in self.blobs and digest not in self.hidden

    def add_blob(self, digest: Digest, size: int, *, is_hidden: bool = False) -> bool:
        """Add a blob, and return whether `blobs` changed."""
        is_new = self.blobs.get(digest) != size
        if not is_new and is_hidden == (digest in self.hidden):
            return False
        (self.hidden.add if is_hidden else self.hidden.discard)(digest)
        metrics.BLOB_BYTES.inc(size - self.blobs.get(digest, 0))
        self.blobs[digest] = size
        metrics.BLOBS.set(len(self.blobs))
        self._emit(BlobAdded(digest, size, is_hidden))
        return is_new

    def remove_blob(self, digest: Digest) -> bool:
        """Remove a blob, and return whether the inventory changed."""
        size = self.blobs.pop(digest, None)
        if size is None:
            return False
        self.hidden.discard(digest)
        metrics.BLOB_BYTES.dec(size)
        metrics.BLOBS.set(len(self.blobs))
        self._emit(BlobRemoved(digest))
        return True

    def set_tag(self, tag: TagChanged) -> None:
        """Add or update a tag whose image is complete in the store."""
        if self.tags.get(tag.name) != tag:
            self.tags[tag.name] = tag
            metrics.TAGS.set(len(self.tags))
            self._emit(tag)

    def remove_tag(self, name: TagName) -> None:
        if self.tags.pop(name, None) is not None:
            metrics.TAGS.set(len(self.tags))
            self._emit(TagRemoved(name))

    def set_image(self, image: ImageChanged) -> None:
        if self.images.get(image.name) != image:
            self.images[image.name] = image
            self._emit(image)

    def remove_image(self, name: Reference) -> None:
        if self.images.pop(name, None) is not None:
            self._emit(ImageRemoved(name))

    def note_foreign_image(self, name: Reference) -> None:
        self._emit(ForeignImageStored(name))

    def set_partial(self, digest: Digest, status: PartialStatus | None) -> None:
        """Record a blob's download progress. A `status` of None means that the download has ended."""
        if self.partials.get(digest) == status:
            return
        if status is not None:
            self.partials[digest] = status
            self._emit(PartialChanged(digest, status))
        elif self.partials.pop(digest, None) is not None:
            self._emit(PartialRemoved(digest))
        metrics.PARTIALS.set(len(self.partials))

    def abandon_partial(self, digest: Digest) -> None:
        self._emit(PartialInterrupted(digest))

    def set_availability(self, availability: Availability) -> None:
        metrics.CONNECTED.set(availability.is_connected)
        if self.availability != availability:
            self.availability = availability
            self._emit(AvailabilityChanged(availability))

    async def run_emitter(self, emit: Emit) -> None:
        """Emit queued events in order, until cancelled."""
        emitted = 0
        while True:
            while self._events:
                await emit(self._events.popleft())
                emitted += 1
                if emitted % EMIT_BURST == 0:
                    await trio.lowlevel.checkpoint()
            self._wakeup = trio.Event()
            await self._wakeup.wait()

    def _emit(self, event: ContentEvent) -> None:
        self.revision += 1
        self._events.append(event)
        self._wakeup.set()


class InventoriedStore(ABC):
    """Base class for content stores that keep an in-memory `Inventory` of their blobs and tags."""

    def __init__(self, reason: str) -> None:
        """Create an empty store that reports itself as unavailable, with `reason`, until it connects."""
        self._inventory = Inventory(
            Availability(is_connected=False, is_readable=False, problem=Explanation(reason))
        )

    def availability(self) -> Availability:
        return self._inventory.availability

    @property
    def revision(self) -> int:
        return self._inventory.revision

    def blobs(self) -> Mapping[Digest, int]:
        return self._inventory.blobs

    def hidden(self) -> Set[Digest]:
        return self._inventory.hidden

    def tags(self) -> Mapping[TagName, TagChanged]:
        return self._inventory.tags

    def partials(self) -> Mapping[Digest, PartialStatus]:
        return self._inventory.partials

    async def known_manifest(self, digest: Digest) -> Manifest | None:  # noqa: ARG002
        return None

    async def size(self, digest: Digest) -> int:
        known = self._inventory.blobs.get(digest)
        return await self._size_from_backend(digest) if known is None else known

    @abstractmethod
    async def _size_from_backend(self, digest: Digest) -> int:
        """Implement `size` for a blob that is not in the inventory yet."""
