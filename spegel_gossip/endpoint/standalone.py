"""A null router and fetcher, for running the server as a standalone registry without a cluster."""

from __future__ import annotations

from spegel_gossip.endpoint.responses import NotInRegistryError
from spegel_gossip.interfaces.routing import TagHolders
from spegel_gossip.interfaces.transfer import BlobStream
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName


class NoPeers:
    """A `TagRouter` and `BlobFetcher` without peers: every lookup misses."""

    async def lookup_tag(self, name: TagName) -> TagHolders:
        raise NotInRegistryError(name)

    def tag_observed_at(self, name: TagName, digest: Digest) -> float | None:  # noqa: ARG002
        return 0.0

    async def open(
        self,
        digest: Digest,
        *,
        start: int = 0,  # noqa: ARG002
        stop: int | None = None,  # noqa: ARG002
    ) -> BlobStream:
        raise NotInRegistryError(digest)

    async def read(self, digest: Digest, *, start: int, stop: int) -> tuple[bytes, int]:  # noqa: ARG002
        raise NotInRegistryError(digest)

    async def size(self, digest: Digest) -> int:
        raise NotInRegistryError(digest)

    async def fetch_manifest(self, digest: Digest, *, may_lease: bool = True) -> bytes:  # noqa: ARG002
        raise NotInRegistryError(digest)
