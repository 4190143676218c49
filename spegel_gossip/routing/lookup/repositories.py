"""Tells the other components which blobs belong to which repository. Implements `Repositories`."""

from collections.abc import Iterable
from typing import Final

from spegel_gossip.interfaces.content import ContentStore, ImageChanged
from spegel_gossip.interfaces.keys import BlobKey
from spegel_gossip.interfaces.routing import HoldersSkippedError, NoHolderError, RoutingError
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.lookup.indexer import ImageIndexer
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.util.concurrency import map_concurrently

MAX_BLOB_LOOKUPS: Final = 8
"""Concurrent lookups for one question. At the limit, further ones wait."""


class NodeRepositories:
    def __init__(self, store: ContentStore, lookup: Lookup, indexer: ImageIndexer) -> None:
        self._store, self._lookup, self._indexer, self._holdings = store, lookup, indexer, indexer.holdings

    # The `Repositories` interface, which documents these methods.

    def key_of(self, repository: str, digest: Digest) -> BlobKey:
        return self._lookup.key_of(repository, digest)

    def has_provenance(self, repository: str, digest: Digest) -> bool:
        return self._holdings.has_provenance(repository, digest)

    def expect(self, repository: str, digest: Digest, *, is_manifest: bool, is_keyless: bool = False) -> None:
        self._holdings.expect(repository, digest, is_manifest=is_manifest, is_keyless=is_keyless)

    def received(self, repository: str, digest: Digest) -> None:
        self._holdings.record(repository, digest)

    async def check_copy(self, image: Image, listed: Iterable[Digest]) -> None:
        repository = image.repository

        async def check(digest: Digest) -> None:
            if await self._is_on_peer(self.key_of(repository, digest)):
                self._holdings.record(repository, digest)
            elif not self.has_provenance(repository, digest):
                self._holdings.doubt(repository, digest, until=image.updated_at)

        stored = self._store.blobs()
        found = [
            one for one in dict.fromkeys(listed) if one in stored and not self.has_provenance(repository, one)
        ]
        await map_concurrently(check, found, limit=MAX_BLOB_LOOKUPS)

    # For the node.

    @property
    def is_indexing(self) -> bool:
        return self._indexer.is_busy

    def is_offered(self, repository: str, digest: Digest) -> bool:
        """Return whether peers can get a stored blob under a repository."""
        return self.has_provenance(repository, digest) and self._lookup.is_shared(digest)

    def add_spare(self, image: Image) -> None:
        """Offer a spare's blobs even if the store reports another version of its tag."""
        self._indexer.add_unreported(ImageChanged(image.name, image.root.digest, image.updated_at))

    async def other_holders(self, digest: Digest) -> list[str]:
        """Return the peers that have a blob too, for that one of its repositories which has the fewest."""
        keys = dict.fromkeys(self.key_of(one, digest) for one in self._holdings.repositories_of(digest))
        try:
            found = await map_concurrently(self._lookup.lookup, keys or [digest], limit=MAX_BLOB_LOOKUPS)
        except RoutingError:
            return []
        return [peer.name for peer in min((one.holders for one in found), key=len)]

    async def _is_on_peer(self, key: BlobKey) -> bool:
        try:
            await self._lookup.lookup(key)
        except NoHolderError as exc:
            return isinstance(exc, HoldersSkippedError)
        return True
