"""Remembers the image to which each manifest and blob belongs, because a request names only a digest."""

from dataclasses import dataclass, replace
from typing import Final

from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.walk import image_entries
from spegel_gossip.pods.sources import Part
from spegel_gossip.util.bounded import BoundedTable

MAX_LISTED: Final = 16_384
"""At the limit, the oldest part is served only while the registry is up, and its image is not stored."""


@dataclass(frozen=True, slots=True)
class ListedPart:
    part: Part

    parents: tuple[Descriptor, ...] = ()
    """The manifests that lead to the part, from the one that the image's name means."""

    size: int = 0

    is_runnable: bool = True
    """False below an attestation, which no node stores."""

    base: Image | None = None
    """For a blob, the image to store if the cluster lacks some of it."""

    @property
    def root(self) -> Digest:
        return self.parents[0].digest if self.parents else self.part.digest

    def child(self, own: Descriptor, child: Descriptor) -> ListedPart:
        """`own` describes this listing's manifest."""
        part = replace(self.part, digest=child.digest)
        return ListedPart(part, (*self.parents, own), child.size, self.is_runnable)


class Listings:
    def __init__(self) -> None:
        self.manifests: BoundedTable[Reference, ListedPart] = BoundedTable(MAX_LISTED)
        self.blobs: BoundedTable[Reference, ListedPart] = BoundedTable(MAX_LISTED)

    def add(self, listing: ListedPart, own: Descriptor, manifest: Manifest, base: Image | None) -> None:
        """Record a manifest that is being served, and all that it lists."""
        image, runnable = listing.part.image, {entry.descriptor for entry in image_entries(manifest)}
        self.manifests[listing.part.name] = listing
        for descriptor in manifest.children:
            name, child = pinned(image, descriptor.digest), listing.child(own, descriptor)
            if manifest.manifests:
                self.manifests[name] = replace(
                    child, is_runnable=child.is_runnable and descriptor in runnable
                )
            else:
                self.blobs[name] = replace(child, base=base)
