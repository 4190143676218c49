"""Loads manifests by digest, and resolves tags under the tag policies.

A manifest is verified before it is served or cached, because a client acts on it immediately.

A tag resolves to the newest observation on this node or in the cluster. An observation is a timestamped
response from the registry. A pull that the mirror resolved inherits the existing timestamp.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, replace

import structlog

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, parse_manifest_untrusted
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.tag_policy import TagPolicy
from spegel_gossip.registry import metrics
from spegel_gossip.registry.responses import (
    LOCAL,
    PEER,
    NotAManifestError,
    ResponseOutcome,
    TagPolicyError,
)
from spegel_gossip.routing.interface import Router, RoutingError
from spegel_gossip.stores.content import ContentStore, ContentStoreError, read_whole
from spegel_gossip.transfer.interface import BlobFetcher

log = structlog.get_logger(__name__)

MAX_CACHED_BYTES = 4 * 1024 * 1024
"""Size of the manifest cache. At a few KiB per image, it holds hundreds of images."""

MAX_CACHED_MANIFEST_BYTES = 256 * 1024
"""Larger manifests are not cached, so that one image cannot evict all others."""


@dataclass(frozen=True, slots=True)
class VerifiedManifest:
    """A manifest whose content matches its digest."""

    digest: Digest
    content: bytes
    media_type: str
    children: Mapping[Digest, int]
    """The size in bytes of each referenced digest, in the order in which clients request them."""

    outcome: ResponseOutcome
    """Whether the manifest came from the local store or from a peer."""

    @property
    def source(self) -> str:
        """The value of `SOURCE_HEADER`."""
        return LOCAL if self.outcome is ResponseOutcome.LOCAL else PEER


class Manifests:
    """Loads manifests by digest through an LRU cache."""

    def __init__(self, *, store: ContentStore, fetcher: BlobFetcher) -> None:
        self._store = store
        self._fetcher = fetcher
        self._cached: OrderedDict[Digest, VerifiedManifest] = OrderedDict()
        self._cached_bytes = 0

    async def get(self, digest: Digest, *, may_lease: bool) -> VerifiedManifest:
        """Return a manifest from the cache, the local store or a peer.

        `may_lease` is passed to `BlobFetcher.fetch_manifest`.

        Raises:
            RoutingError: no node can serve the digest.
            NotAManifestError: the content is not a manifest.
        """
        cached = self._cached.get(digest)
        if cached is not None:
            self._cached.move_to_end(digest)
            # A manifest from a peer may have been stored locally since.
            return replace(cached, outcome=ResponseOutcome.LOCAL) if digest in self._store.blobs() else cached
        outcome, content = ResponseOutcome.LOCAL, await self._read_local(digest)
        if content is None:
            content = await self._fetcher.fetch_manifest(digest, may_lease=may_lease)
            outcome = ResponseOutcome.PEER
        try:
            parsed = parse_manifest_untrusted(content)
        except InvalidManifestError as exc:
            raise NotAManifestError(digest) from exc
        children = {child.digest: child.size for child in parsed.children}
        manifest = VerifiedManifest(digest, content, parsed.media_type, children, outcome)
        self._cache(manifest)
        return manifest

    def cached(self, digest: Digest) -> VerifiedManifest | None:
        return self._cached.get(digest)

    async def _read_local(self, digest: Digest) -> bytes | None:
        """Return verified content from the local store, or None if it is missing or corrupt."""
        try:
            reader = await self._store.open(digest)
            try:
                if reader.size > MAX_MANIFEST_BYTES:
                    raise NotAManifestError(digest)
                content = await read_whole(reader)
            finally:
                await reader.aclose()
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

    def _cache(self, manifest: VerifiedManifest) -> None:
        if len(manifest.content) > MAX_CACHED_MANIFEST_BYTES:
            return
        # A second request may have read the same manifest meanwhile.
        replaced = self._cached.pop(manifest.digest, None)
        self._cached_bytes += len(manifest.content) - (0 if replaced is None else len(replaced.content))
        self._cached[manifest.digest] = manifest
        while self._cached_bytes > MAX_CACHED_BYTES:
            _, dropped = self._cached.popitem(last=False)
            self._cached_bytes -= len(dropped.content)


@dataclass(frozen=True, slots=True)
class Observation:
    """The digest to which the registry resolved a tag."""

    digest: Digest
    observed_at: float
    """Unix time of the registry's response; 0 if unknown."""


class Tags:
    """Resolves tags, and reports each result to the router."""

    def __init__(self, *, store: ContentStore, router: Router) -> None:
        self._store = store
        self._router = router

    async def acceptable(self, name: TagName, policy: TagPolicy, now: float) -> list[Observation]:
        """Return the observations that the policy accepts at Unix time `now`, newest first; never empty.

        Raises:
            TagPolicyError: the policy accepts none.
            RoutingError: no node knows the tag.
        """
        if policy.is_never:
            raise TagPolicyError(name, "its policy is never")
        known = await self.observations(name)
        accepted = [one for one in known if policy.accepts(one.observed_at, now)]
        if not accepted:
            raise TagPolicyError(name, f"{policy.reason(known[0].observed_at, now)}: too old")
        return accepted

    async def observations(self, name: TagName) -> list[Observation]:
        """Return one observation per digest, newest first; never empty.

        Raises:
            RoutingError: no node knows the tag.
        """
        local = await self._observe_here(name)
        try:
            found = await self._router.lookup_tag(name)
        except RoutingError:
            if local is None:
                raise
            return [local]
        cluster = Observation(found.digest, found.observed_at)
        if local is None or local.digest == cluster.digest:
            # The directory includes this node's record, with its inherited timestamp.
            return [cluster]
        return sorted([cluster, local], key=lambda seen: seen.observed_at, reverse=True)

    def report(self, name: TagName, observation: Observation | None) -> None:
        """Report the observation that was served, or None if the tag was deferred to the registry."""
        self._router.tag_answered(name, None if observation is None else observation.observed_at)

    async def _observe_here(self, name: TagName) -> Observation | None:
        try:
            held = await self._store.resolve(name)
        except ContentStoreError as exc:
            metrics.count_store_failure(exc)
            return None
        observed_at = self._router.tag_observed_at(name, held.target.digest)
        return None if observed_at is None else Observation(held.target.digest, observed_at)
