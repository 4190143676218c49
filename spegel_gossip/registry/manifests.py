"""Manifests, by digest and by tag.

They are read whole, verified, and kept for the requests that follow. A client acts on a manifest before
anybody could tell it that the bytes were wrong, so none leaves here that does not have its digest.

A tag names what the newest observation says, among this node's and the cluster's. An observation is
upstream's word at some time. What this node pulled through its own mirror is no news about upstream: it
inherits the time of what the mirror answered.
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
from spegel_gossip.registry.answers import (
    LOCAL,
    PEER,
    AnswerOutcome,
    NotAManifestError,
    TagLeftToUpstreamError,
)
from spegel_gossip.routing.interface import Router, RoutingError
from spegel_gossip.stores.content import ContentStore, ContentStoreError, read_whole
from spegel_gossip.transfer.interface import BlobFetcher

log = structlog.get_logger(__name__)

MAX_CACHED_BYTES = 4 * 1024 * 1024
"""Bytes of manifests kept in memory: an image's are a few KiB, so this is hundreds of images."""

MAX_CACHED_MANIFEST_BYTES = 256 * 1024
"""A manifest larger than this is not kept: one odd image must not push all others out."""


@dataclass(frozen=True, slots=True)
class VerifiedManifest:
    """A manifest whose bytes have its digest."""

    digest: Digest
    content: bytes
    media_type: str
    children: Mapping[Digest, int]
    """What it names as its parts, in the order in which a client asks for them, and their sizes in bytes."""

    outcome: AnswerOutcome
    """Where it was found when it was read."""

    @property
    def source(self) -> str:
        """The value of the header that says where it came from."""
        return LOCAL if self.outcome is AnswerOutcome.LOCAL else PEER


class Manifests:
    """Gets manifests by digest."""

    def __init__(self, *, store: ContentStore, fetcher: BlobFetcher) -> None:
        self._store = store
        self._fetcher = fetcher
        self._cached: OrderedDict[Digest, VerifiedManifest] = OrderedDict()
        self._cached_bytes = 0

    async def get(self, digest: Digest, *, may_lease: bool) -> VerifiedManifest:
        """Return a manifest, from memory, the local store or another node.

        Args:
            digest: of the manifest
            may_lease: as for `BlobFetcher.fetch_manifest`

        Raises:
            RoutingError: nobody has it.
            NotAManifestError: there is such content, of another kind.
        """
        cached = self._cached.get(digest)
        if cached is not None:
            self._cached.move_to_end(digest)
            # Fetched from a peer once, and committed here since.
            return replace(cached, outcome=AnswerOutcome.LOCAL) if digest in self._store.blobs() else cached
        outcome, content = AnswerOutcome.LOCAL, await self._read_local(digest)
        if content is None:
            content = await self._fetcher.fetch_manifest(digest, may_lease=may_lease)
            outcome = AnswerOutcome.PEER
        try:
            parsed = parse_manifest_untrusted(content)
        except InvalidManifestError as exc:
            raise NotAManifestError(digest) from exc
        children = {child.digest: child.size for child in parsed.children}
        manifest = VerifiedManifest(digest, content, parsed.media_type, children, outcome)
        self._keep(manifest)
        return manifest

    def kept(self, digest: Digest) -> VerifiedManifest | None:
        """Return a manifest if it is in memory."""
        return self._cached.get(digest)

    async def _read_local(self, digest: Digest) -> bytes | None:
        """Return the verified bytes of content held here, or None if others must be asked."""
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
                "a manifest in the local store is damaged; asking other nodes: remove it, "
                "for example with `ctr -n k8s.io content rm`",
                digest=str(digest),
            )
            return None
        return content

    def _keep(self, manifest: VerifiedManifest) -> None:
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
    """That a tag named a digest."""

    digest: Digest
    observed_at: float
    """When upstream said so, unix seconds; 0 if nobody knows."""


class Tags:
    """Resolves tags, and tells the router what was answered."""

    def __init__(self, *, store: ContentStore, router: Router) -> None:
        self._store = store
        self._router = router

    async def acceptable(self, name: TagName, policy: TagPolicy, now: float) -> list[Observation]:
        """Return what the tag may be answered with at a unix time, newest first: one observation at least.

        Raises:
            TagLeftToUpstreamError: the policy accepts nothing of what is known.
            RoutingError: neither this node nor the cluster knows the tag.
        """
        if policy.is_never:
            raise TagLeftToUpstreamError(name, "its policy is never")
        known = await self.observations(name)
        accepted = [one for one in known if policy.accepts(one.observed_at, now)]
        if not accepted:
            raise TagLeftToUpstreamError(name, f"{policy.reason(known[0].observed_at, now)}: too old")
        return accepted

    async def observations(self, name: TagName) -> list[Observation]:
        """Return what the tag may name, newest first: one observation a digest, at least one in all.

        Raises:
            RoutingError: neither this node nor the cluster knows the tag.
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
            # The directory knows of our own record too, with the time that was inherited.
            return [cluster]
        return sorted([cluster, local], key=lambda seen: seen.observed_at, reverse=True)

    def answered(self, name: TagName, observation: Observation | None) -> None:
        """Tell what this node's containerd was told; None for "ask upstream"."""
        self._router.tag_answered(name, None if observation is None else observation.observed_at)

    async def _observe_here(self, name: TagName) -> Observation | None:
        try:
            held = await self._store.resolve(name)
        except ContentStoreError as exc:
            metrics.count_store_failure(exc)
            return None
        observed_at = self._router.tag_observed_at(name, held.target.digest)
        return None if observed_at is None else Observation(held.target.digest, observed_at)
