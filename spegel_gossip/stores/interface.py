"""What replication needs from a store: its images, and a way to add and remove spare copies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.reference import Reference

ReadChunk = Callable[[Descriptor, int], Awaitable[bytes]]
"""Returns at least one byte of a blob, starting at an offset."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """One platform of an image under one name: the unit that is replicated."""

    name: Reference

    manifests: tuple[Descriptor, ...]
    """The path from what the name resolves to, often an index, down to the platform's manifest."""

    parts: tuple[Descriptor, ...]
    """The config and the layers."""

    updated_at: float
    """When a node pulled or imported it, in Unix seconds."""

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
        """Identifies the image across the cluster."""
        return f"{self.name} {self.root.digest} {self.manifest.digest}"


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalImage:
    image: Image
    is_complete: bool
    is_spare: bool

    is_used: bool
    """Pulled or imported on this node. It can also have a spare, which keeps discarded layers."""


class SpareStore(Protocol):
    """Implemented by `ContainerdSpares`. The async methods raise `ContentStoreError`."""

    @property
    def images(self) -> dict[str, LocalImage]:
        """This node's images by key, as of the last `refresh`."""

    def headroom(self, *added: Image) -> int:
        """Return the bytes left for spares after adding these; negative if a limit is exceeded."""

    async def refresh(self) -> None:
        """Reload `images`."""

    async def add(self, image: Image, read: ReadChunk) -> None:
        """Store a spare, completely or not at all. Only missing blobs are read."""

    async def remove(self, image: Image) -> None:
        """Delete a spare and free its space."""
