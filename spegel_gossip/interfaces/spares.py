"""The store interface for replication: lists images, and manages spares and warm images."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from operator import is_
from typing import Protocol

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.findings import Finding


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """An image for a single platform, such as linux/amd64. Each platform is replicated separately."""

    name: Reference

    manifests: tuple[Descriptor, ...]
    """The chain of manifests, from the image's top-level manifest or index to the platform's manifest."""

    parts: tuple[Descriptor, ...]
    """The descriptors of the image's config blob and layers."""

    updated_at: float
    """The time at which a node pulled or imported the image, as a Unix timestamp."""

    is_warm: bool = False
    """Whether this is the copy that is unpacked ahead of a pull. A packed spare may exist beside it."""

    is_base: bool = False
    """Whether this is the copy for builds inside pods, which is packed and has hidden manifests."""

    @property
    def repository(self) -> str:
        return f"{self.name.registry}/{self.name.repository}"

    @property
    def root(self) -> Descriptor:
        return self.manifests[0]

    @property
    def manifest(self) -> Descriptor:
        return self.manifests[-1]

    @property
    def blobs(self) -> tuple[Descriptor, ...]:
        return self.manifests + self.parts

    @property
    def key(self) -> str:
        """A cluster-wide identifier, made of the image's name and manifest digests."""
        key = f"{self.name} {self.root.digest} {self.manifest.digest}"
        if self.is_base:
            return f"{key} base"
        return f"{key} warm" if self.is_warm else key


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalImage:
    image: Image
    is_complete: bool
    is_spare: bool

    is_used: bool
    """Whether the image was pulled or imported on this node, rather than only copied for `--min-copies`.

    A pulled image can have such a copy too (`is_spare`), to keep layers that containerd would discard.
    """


def is_same_listing(earlier: Collection[LocalImage] | None, current: Collection[LocalImage]) -> bool:
    """Return whether a store has not listed its images again. This is cheap enough for an idle loop."""
    return (
        earlier is not None and len(earlier) == len(current) and all(map(is_, earlier, current, strict=True))
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageDates:
    built_at: float
    """The Unix time in the config's `created`, or 0."""

    stored_at: float
    """The Unix time at which this node stored the manifest. Pulling the image again does not change it."""


class Priority(Enum):
    """How much a spare is worth, from low to high."""

    BASE = auto()
    """The image is stored for builds inside pods. A new base displaces older ones."""

    UNUSED = auto()
    """No node holds the image for its own use."""

    WARM = auto()
    USED = auto()


type Confirm = Callable[[], Awaitable[Image]]
"""Waits until a copy's name is certain, and returns the image to record. It raises an error to discard it."""


class CopySpaceError(ContentStoreError):
    """An image turned out not to fit while it was copied or unpacked."""


class CopyStalledError(ContentStoreError):
    """No peer sends a blob that a copy needs."""


class SpareStore(Protocol):
    """Storage for spares, which are extra copies of images made for `--min-copies`.

    Implemented by `ContainerdSpares`. The async methods raise `ContentStoreError`, or `RoutingError` if
    they need a peer.
    """

    @property
    def images(self) -> dict[str, LocalImage]:
        """The locally stored images by `Image.key`, as of the last `refresh`."""

    @property
    def obstacle(self) -> Finding | None:
        """Why this node must not warm any image, as of the last `refresh`."""

    @property
    def is_waiting_for_pull(self) -> bool:
        """Whether the unpacking of a warm image is waiting for a pull."""

    def fits(self, images: Sequence[Image], priority: Priority) -> bool:
        """Return whether the images fit, if the spares of a lower priority are deleted."""

    def rank(self, image: Image, priority: Priority, *, dispensability: float = 0) -> None:
        """Set a spare's priority. Within a priority, the highest `dispensability` is deleted first."""

    async def refresh(self) -> None:
        """Reload the `images` mapping, if the content store may have changed."""

    async def dates(self, image: Image) -> ImageDates | None:
        """Return a stored image's dates, or None unless it is built for this node's platform."""

    async def describe(self, name: Reference, root: Digest) -> list[Image]:
        """Return an image for each platform whose manifest is stored, even before its pull has ended."""

    async def with_layers(self, image: Image) -> Image:
        """Complete an image that lists only its config. This may ask a peer for the manifest."""

    async def add(self, image: Image, priority: Priority, confirm: Confirm | None = None) -> Image:
        """Copy an image from peers atomically, in place of those of a lower priority. Return it as recorded.

        A warm image is also unpacked. One warm and one packed image may be added at the same time.
        """

    async def remove(self, image: Image) -> None:
        """Delete this node's extra (`--min-copies`) copy of an image, and free its disk space."""
