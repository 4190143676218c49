"""Loads manifests by digest. Each is verified before it is served or cached, because a client acts on it."""

from collections import OrderedDict
from contextlib import aclosing, suppress
from dataclasses import replace

import structlog

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.repository_view import EVERYTHING, RepositoryView
from spegel_gossip.interfaces.content import (
    BlobReader,
    ContentStore,
    ContentStoreError,
    is_committed,
    read_whole,
)
from spegel_gossip.interfaces.declines import NotAManifestError
from spegel_gossip.interfaces.keys import BlobKey
from spegel_gossip.interfaces.manifests import VerifiedManifest
from spegel_gossip.interfaces.routing import HoldersSkippedError, NoHolderError
from spegel_gossip.interfaces.transfer import BlobFetcher, BlobStream
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError, InvalidRangeError
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, parse_manifest_untrusted

log = structlog.get_logger(__name__)

MAX_CACHED_BYTES = 1024 * 1024
"""Size of the manifests in the cache, which is enough for hundreds. Parsed, they take over twice as much."""

MAX_CACHED_MANIFEST_BYTES = 256 * 1024
"""The size of the largest manifest to cache, so that one image cannot evict all others."""

_SNIFFED_BYTES = 64


async def may_be_manifest(blob: BlobReader | BlobStream) -> bool:
    """Return False if a blob's size or first bytes show that it is not a manifest."""
    if blob.size > MAX_MANIFEST_BYTES:
        return False
    first = b""
    if is_committed(blob):
        with suppress(ContentStoreError):
            first = await blob.read_at(0, _SNIFFED_BYTES)
    elif blob.start == 0:
        first = blob.head
    if len(first) == blob.size:  # an image config is JSON too, and usually arrives at once
        try:
            parse_manifest_untrusted(first)
        except InvalidManifestError:
            return False
    return _may_be_json(first)


def _may_be_json(first: bytes) -> bool:
    return first[:_SNIFFED_BYTES].lstrip()[:1] in b"{"


def describe_manifest(digest: Digest, content: bytes, *, is_local: bool) -> VerifiedManifest:
    """Parse content that matches its digest, or raise `NotAManifestError`."""
    try:
        parsed = parse_manifest_untrusted(content)
    except InvalidManifestError as exc:
        raise NotAManifestError(digest) from exc
    children = {child.digest: child.size for child in parsed.children}
    return VerifiedManifest(digest, content, parsed.media_type, children, is_local, bool(parsed.manifests))


class ManifestLru:
    """Recently served manifests. One that peers have sent for one repository is not found under another."""

    def __init__(self) -> None:
        self._cached: OrderedDict[BlobKey, VerifiedManifest] = OrderedDict()
        self._bytes = 0

    def get(self, key: BlobKey) -> VerifiedManifest | None:
        if key in self._cached:
            self._cached.move_to_end(key)
        return self._cached.get(key)

    def put(self, key: BlobKey, manifest: VerifiedManifest) -> None:
        if len(manifest.content) > MAX_CACHED_MANIFEST_BYTES or key in self._cached:
            return
        self._cached[key] = manifest
        self._bytes += len(manifest.content)
        while self._bytes > MAX_CACHED_BYTES:
            _, dropped = self._cached.popitem(last=False)
            self._bytes -= len(dropped.content)


class Manifests:
    """The `ManifestSource` that tries the cache, the local store, and then peers."""

    def __init__(
        self,
        *,
        store: ContentStore,
        fetcher: BlobFetcher,
        view: RepositoryView = EVERYTHING,
        cache: ManifestLru | None = None,
    ) -> None:
        self._store = store
        self._fetcher = fetcher
        self._view = view
        self._cache = cache or ManifestLru()

    async def get(self, digest: Digest, *, may_lease: bool) -> VerifiedManifest:
        key = self._view.key_of(digest)
        if (cached := self._cache.get(key)) is not None:
            metrics.MANIFEST_CACHE_HITS.inc()
            # A manifest from a peer may have been stored locally since.
            return replace(cached, is_local=True) if digest in self._store.blobs() else cached
        content = await self._read_local(digest) if self._view.may_read_stored(digest) else None
        is_local = content is not None
        if content is None:
            content = await self._fetcher.fetch_manifest(key, may_lease=may_lease)
        manifest = describe_manifest(digest, content, is_local=is_local)
        self._cache.put(key, manifest)
        return manifest

    def is_local(self, digest: Digest) -> bool:
        return digest in self._store.blobs()

    async def is_manifest(self, digest: Digest) -> bool:
        """A peer's first bytes usually tell. No pull's deadline covers this read, so it must stay small."""
        key = self._view.key_of(digest)
        try:
            if not (self.is_local(digest) or self._cache.get(key)):
                first, _ = await self._fetcher.read(key, start=0, stop=_SNIFFED_BYTES)
                if not _may_be_json(first):
                    return False
            await self.get(digest, may_lease=False)
        except HoldersSkippedError:
            raise
        except NotAManifestError, NoHolderError, InvalidRangeError:  # an empty blob has no range
            return False
        return True

    async def _read_local(self, digest: Digest) -> bytes | None:
        """Return verified content from the local store, or None if it is missing or corrupt."""
        try:
            async with aclosing(await self._store.open(digest)) as reader:
                if reader.size > MAX_MANIFEST_BYTES:
                    raise NotAManifestError(digest)
                content = await read_whole(reader)
        except ContentStoreError as exc:
            metrics.count_store_failure(exc)
            return None
        if not digest.matches(content):
            metrics.CORRUPT_MANIFESTS.inc()
            log.warning(
                "corrupt manifest in the local store, trying peers; remove it with `ctr -n k8s.io content "
                "rm DIGEST`",
                digest=str(digest),
            )
            return None
        return content
