"""The OCI descriptor type, which manifests use to reference blobs and other manifests."""

from dataclasses import dataclass, field

from spegel_gossip.oci.digest import Digest


@dataclass(frozen=True, slots=True)
class Descriptor:
    """A pointer to content: its digest, size in bytes and media type."""

    digest: Digest
    size: int
    media_type: str

    urls: tuple[str, ...] = field(default=(), compare=False)
    """External download URLs for content that a registry may not hold, such as Windows base layers."""
