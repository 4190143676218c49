"""Verified manifests, which the endpoint loads and the resolver serves."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from spegel_gossip.oci.digest import Digest


@dataclass(frozen=True, slots=True)
class VerifiedManifest:
    """A manifest whose content matches its digest."""

    digest: Digest
    content: bytes
    media_type: str
    children: Mapping[Digest, int]
    """Maps each digest that the manifest references to its size in bytes, in download order."""

    is_local: bool
    """Whether the manifest came from the local store, and not from a peer."""

    is_index: bool = False


class ManifestSource(Protocol):
    """Loads the manifests of one repository by digest."""

    async def get(self, digest: Digest, *, may_lease: bool) -> VerifiedManifest:
        """Return a manifest from this node or from a peer.

        Pass `may_lease=True` if the client will fetch the manifest from the upstream registry after a miss.
        Other nodes can then wait for that copy instead of fetching their own.

        Raises:
            RoutingError: no node can serve the digest.
            NotAManifestError: the content is not a manifest.
        """

    def is_local(self, digest: Digest) -> bool: ...

    async def is_manifest(self, digest: Digest) -> bool:
        """Return whether a blob on this node or on a peer is a manifest, judging by its content.

        Raises:
            RoutingError: a node may have the blob, but none responds.
        """
