"""What is held, as far as is known, and the events that say how it came to be so."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import trio

from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import DOCKER_HUB, Reference, TagName
from spegel_gossip.stores import metrics
from spegel_gossip.stores.content import (
    Availability,
    AvailabilityChanged,
    BlobAdded,
    BlobRemoved,
    ContentEvent,
    Emit,
    ImageChanged,
    ImageRemoved,
    PartialChanged,
    PartialLeft,
    PartialRemoved,
    PartialStatus,
    TagChanged,
    TagRemoved,
)

_DIGEST_AT_END = re.compile(r"(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$")

EMIT_BURST = 64
"""Events passed on before the other tasks get a turn: a first listing brings tens of thousands."""


@dataclass(frozen=True, slots=True)
class ImageRecord:
    """An image of the store: a name, and what it names."""

    name: str
    target: Descriptor
    updated_at: float
    """Unix seconds, by the store's clock."""

    is_imported: bool = field(default=False, kw_only=True)

    spare_of: str | None = None
    """For a spare copy, the name of the original. `target` and `updated_at` are the original's too."""

    reference: Reference | None = field(init=False)

    def __post_init__(self) -> None:
        # Parsed once: records are created in threads and read often on the event loop.
        object.__setattr__(self, "reference", reference_of(self.spare_of or self.name))

    @property
    def tag(self) -> TagName | None:
        return None if self.reference is None else self.reference.tag_name


@dataclass(frozen=True, slots=True)
class IngestRecord:
    """An open ingest, as a service lists it."""

    ref: str
    offset: int
    total: int


def reference_of(name: str) -> Reference | None:
    """Parse the name of an image record into a reference with either a tag or a digest.

    Returns None for a name without a registry: an image ID, `import-2026-01-01@sha256:…`, or `team/app:v1`.
    No pull produces such a name, so it must not be shared as Docker Hub's.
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
    """Parse a tag in an image layout or archive, where Docker's short form `team/app:v1` is customary."""
    reference = reference_of(name) or (reference_of(f"{DOCKER_HUB}/{name}") if "/" in name else None)
    return None if reference is None else reference.tag_name


def digest_of_ref(ref: str) -> Digest | None:
    """Return the digest that an ingest is for, or None where its ref does not say.

    containerd's own clients put it at the end: `layer-sha256:…`, `manifest-sha256:…`.
    """
    match = _DIGEST_AT_END.search(ref)
    return None if match is None else Digest.parse(match[0])


class Inventory:
    """Blobs, tags, partials and the store's availability.

    Changed synchronously by whoever learns something; every change that is one is
    queued as an event at the same moment, so the queue replays the inventory. The
    queue holds no more than was changed since `run_emitter` last looked.
    """

    def __init__(self, availability: Availability) -> None:
        self.blobs: dict[Digest, int] = {}
        self.tags: dict[TagName, TagChanged] = {}
        self.partials: dict[Digest, PartialStatus] = {}
        self.images: dict[Reference, ImageChanged] = {}
        self._awaited: dict[Digest, trio.Event] = {}
        self.availability = availability
        self._news: deque[ContentEvent] = deque([AvailabilityChanged(availability)])
        self._woken = trio.Event()

    def add_blob(self, digest: Digest, size: int) -> bool:
        """Record a held blob; return whether it was news."""
        if self.blobs.get(digest) == size:
            return False
        metrics.BLOB_BYTES.inc(size - self.blobs.get(digest, 0))
        self.blobs[digest] = size
        metrics.BLOBS.set(len(self.blobs))
        self._tell(BlobAdded(digest, size))
        return True

    def remove_blob(self, digest: Digest) -> bool:
        """Record that a blob is gone; return whether it was news."""
        size = self.blobs.pop(digest, None)
        if size is None:
            return False
        metrics.BLOB_BYTES.dec(size)
        metrics.BLOBS.set(len(self.blobs))
        self._tell(BlobRemoved(digest))
        return True

    def set_tag(self, tag: TagChanged) -> None:
        """Record that a tag names something, and that all of it is here."""
        if self.tags.get(tag.name) != tag:
            self.tags[tag.name] = tag
            metrics.TAGS.set(len(self.tags))
            self._tell(tag)

    def remove_tag(self, name: TagName) -> None:
        """Record that a tag does not resolve here."""
        if self.tags.pop(name, None) is not None:
            metrics.TAGS.set(len(self.tags))
            self._tell(TagRemoved(name))

    def set_image(self, image: ImageChanged) -> None:
        if self.images.get(image.name) != image:
            self.images[image.name] = image
            self._tell(image)

    def remove_image(self, name: Reference) -> None:
        if self.images.pop(name, None) is not None:
            self._tell(ImageRemoved(name))

    def set_partial(self, digest: Digest, status: PartialStatus | None) -> None:
        """Record how far a blob has come; None: nothing of it arrives any more."""
        if self.partials.get(digest) == status:
            return
        if digest in self._awaited:
            self._awaited.pop(digest).set()
        if status is not None:
            self.partials[digest] = status
            self._tell(PartialChanged(digest, status))
        elif self.partials.pop(digest, None) is not None:
            self._tell(PartialRemoved(digest))
        metrics.PARTIALS.set(len(self.partials))

    async def partial_change(self, digest: Digest) -> None:
        """Return at the next news of how far a blob has come."""
        await self._awaited.setdefault(digest, trio.Event()).wait()

    def leave_partial(self, digest: Digest) -> None:
        """Tell that nobody writes to an ingest any more; what of it is here stays."""
        self._tell(PartialLeft(digest))

    def set_availability(self, availability: Availability) -> None:
        """Record whether the store can be used."""
        metrics.CONNECTED.set(availability.is_connected)
        if self.availability != availability:
            self.availability = availability
            self._tell(AvailabilityChanged(availability))

    async def run_emitter(self, emit: Emit) -> None:
        """Pass every event on, in order, until cancelled."""
        passed = 0
        while True:
            while self._news:
                await emit(self._news.popleft())
                passed += 1
                if passed % EMIT_BURST == 0:
                    await trio.lowlevel.checkpoint()
            self._woken = trio.Event()
            await self._woken.wait()

    def _tell(self, event: ContentEvent) -> None:
        self._news.append(event)
        self._woken.set()


class InventoriedStore(ABC):
    """What all stores answer alike: from what they know, and only then by a look."""

    def __init__(self, reason: str) -> None:
        """Know of nothing; `reason` says why the store cannot be used yet."""
        self._inventory = Inventory(Availability(is_connected=False, is_readable=False, reason=reason))

    def availability(self) -> Availability:
        """Return whether the store can be used now."""
        return self._inventory.availability

    def blobs(self) -> Mapping[Digest, int]:
        """Return the held blobs with their sizes; a live view."""
        return self._inventory.blobs

    def tags(self) -> Mapping[TagName, TagChanged]:
        """Return the tags whose images are whole here; a live view."""
        return self._inventory.tags

    def partials(self) -> Mapping[Digest, PartialStatus]:
        """Return the open ingests; a live view."""
        return self._inventory.partials

    async def size(self, digest: Digest) -> int:
        """Return the size of a held blob in bytes."""
        known = self._inventory.blobs.get(digest)
        return await self._look_further(digest) if known is None else known

    @abstractmethod
    async def _look_further(self, digest: Digest) -> int:
        """Return the size of a blob of which no event has told yet.

        Raises:
            ContentNotFoundError: it is not held.
            ContentStoreUnavailableError: the store cannot be asked.
        """
