"""Finds the manifests and blobs that a build requests.

A sticky client gets an image's first manifest only if this node could also send the rest, because that client
cannot turn to the registry later.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.admission.pods import PartAccess, has_urls
from spegel_gossip.endpoint.blobs import blob_response
from spegel_gossip.endpoint.responses import (
    LOCAL,
    PEER,
    MissingPlatformError,
    RegistryResponse,
    ResponseOutcome,
)
from spegel_gossip.endpoint.sticky import CONCURRENT_CHECKS, MAX_TRACKED, RETRY_INTERVAL
from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.interfaces.manifests import VerifiedManifest
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.net.streaming.pump import close_source
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest, ManifestKind, Platform, parse_manifest_untrusted
from spegel_gossip.oci.platforms import choose
from spegel_gossip.oci.range import RequestedRange
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.wholeness import MAX_DEPTH
from spegel_gossip.pods.allowances import Allowance
from spegel_gossip.pods.arrivals import ArrivingBlob
from spegel_gossip.pods.bases import Bases
from spegel_gossip.pods.feeds import MAX_FEEDS, Feeds
from spegel_gossip.pods.gate import Gate
from spegel_gossip.pods.listings import ListedPart, Listings
from spegel_gossip.pods.manifests import PodManifests
from spegel_gossip.pods.sources import Part, PartSources
from spegel_gossip.probes.results import TEST_TIMEOUT
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import map_concurrently

SOURCE_WAIT: Final = TEST_TIMEOUT
"""Seconds for which a client that can still turn to the registry waits for a manifest or a first byte."""


@dataclass(frozen=True, slots=True)
class Builder:
    """The client of a request."""

    allowance: Allowance
    is_sticky: bool


@dataclass(eq=False, kw_only=True)
class PodImages:
    gate: Gate
    manifests: PodManifests
    sources: PartSources
    feeds: Feeds
    bases: Bases
    platform: Platform
    wall_clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._listings = Listings()
        self._failed_until: BoundedTable[Digest, float] = BoundedTable(MAX_TRACKED)

    def is_begun(self, name: Reference) -> bool:
        """Return whether a name is a part of an image whose first manifest this node has served."""
        listing = self._listings.manifests.get(name) or self._listings.blobs.get(name)
        return listing is not None and bool(listing.parents)

    async def manifest(self, name: Reference, builder: Builder) -> VerifiedManifest:
        """Return the manifest that a tag or a digest means, or raise the reason for declining it."""
        listing = self._listings.manifests.get(name)
        if listing is None or not (listing.parents or self.gate.is_just_resolved(name)):
            return await self._begin(name, builder, listing)
        if not (builder.is_sticky and listing.parents and listing.root in builder.allowance.indexes):
            return await self._follow(listing, builder)
        try:
            return await self._follow(listing, builder, is_bound=True)
        except DeferredToRegistryError as exc:
            self._record_failure(listing, builder)
            raise MissingPlatformError(str(exc)) from exc

    async def blob(
        self, part: Part, builder: Builder, requested: RequestedRange | None, *, is_head: bool
    ) -> RegistryResponse:
        listing = self._listings.blobs.get(part.name)
        if listing is None:  # Another node has served the manifest, or this node before a restart.
            _take_name(part.name, builder)
            await self.gate.admit(part, is_blob=True, root=None)
            if (size := self.gate.size_of(part)) is None:
                raise DeferredToRegistryError(DeclineReason.NO_SOURCE)
            listing = ListedPart(part, size=size)
        else:
            access = await self.gate.admit(listing.part, is_blob=True, root=listing.root, size=listing.size)
            if not builder.is_sticky:
                await self._require_source(listing.part, access)
        if is_head:
            return blob_response(part.digest, listing.size, ResponseOutcome.PEER, PEER)
        try:
            return await self._open(listing, builder, requested)
        except ContentStoreError as exc:
            self._record_failure(listing, builder)
            raise DeferredToRegistryError(DeclineReason.NO_SOURCE, str(exc)) from exc

    async def _begin(self, name: Reference, builder: Builder, earlier: ListedPart | None) -> VerifiedManifest:
        _take_name(name, builder)
        if self.feeds.count >= MAX_FEEDS // 2:
            raise DeferredToRegistryError(DeclineReason.BUSY)
        part, manifest = await self.gate.resolve(name, partial(self._load, builder=builder))
        if earlier is not None:  # BuildKit resolves a tag, and then asks for its digest.
            part = replace(part, image=earlier.part.image)
        await self._prepare(ListedPart(part), manifest, builder)
        return manifest

    async def _follow(
        self, listing: ListedPart, builder: Builder, *, is_bound: bool = False
    ) -> VerifiedManifest:
        """`is_bound` is whether the client has an index from this node, and so would fail if declined."""
        await self.gate.admit(listing.part, is_blob=False, root=listing.root)
        manifest = await self._load(listing.part, builder, wait=math.inf if is_bound else SOURCE_WAIT)
        await self._prepare(listing, manifest, builder, is_bound=is_bound)
        return manifest

    async def _load(self, part: Part, builder: Builder, *, wait: float = SOURCE_WAIT) -> VerifiedManifest:
        with trio.move_on_after(wait):
            return await self.manifests.get(part, builder.allowance)
        raise DeferredToRegistryError(DeclineReason.NO_SOURCE, f"within {wait:g} s")

    async def _prepare(
        self, listing: ListedPart, verified: VerifiedManifest, builder: Builder, *, is_bound: bool = False
    ) -> None:
        """Check a manifest before it is served, and list its parts."""
        manifest = parse_manifest_untrusted(verified.content)
        own = Descriptor(verified.digest, len(verified.content), manifest.media_type)
        must_foresee = builder.is_sticky and not is_bound
        if len(listing.parents) > MAX_DEPTH:
            raise DeferredToRegistryError(DeclineReason.TOO_MANY_MANIFESTS)
        if must_foresee and trio.current_time() < self._failed_until.get(listing.root, -math.inf):
            raise DeferredToRegistryError(DeclineReason.FAILED_RECENTLY)
        if has_urls(manifest):
            if is_bound:  # The client follows them by itself, as it would with no mirror.
                return
            raise DeferredToRegistryError(DeclineReason.HAS_URLS)
        base = None
        if not manifest.manifests:
            is_held = await self._check_blobs(listing, manifest, must_foresee=must_foresee)
            if manifest.kind is ManifestKind.IMAGE and listing.is_runnable and not is_held:
                base = Image(
                    name=self.gate.stored_name(listing.part.image, listing.root),
                    manifests=(*listing.parents, own),
                    parts=manifest.children,
                    updated_at=self.wall_clock(),
                    is_base=True,
                )
        elif must_foresee:
            await self._check_index(listing, own, manifest, builder)
            builder.allowance.indexes[listing.root] = None
        self._listings.add(listing, own, manifest, base)
        self.bases.note_use(verified.digest)

    async def _check_blobs(self, listing: ListedPart, manifest: Manifest, *, must_foresee: bool) -> bool:
        """Ask about all blobs at once. Return whether the cluster holds the image, so that none is stored."""

        async def is_held(part: Part) -> bool:
            return self.bases.has(part.key) or await self.sources.has_good_holder(part)

        async def check(blob: Descriptor) -> bool:
            part = replace(listing.part, digest=blob.digest)
            access = await self.gate.admit(part, is_blob=True, root=listing.root, size=blob.size)
            if await is_held(part):
                return True
            if must_foresee:
                await self._require_source(part, access)
            return False

        has_blobs = all(await map_concurrently(check, manifest.children, limit=CONCURRENT_CHECKS))
        chain = [listing.part, *(replace(listing.part, digest=one.digest) for one in listing.parents)]
        return has_blobs and all(await map_concurrently(is_held, chain, limit=CONCURRENT_CHECKS))

    async def _require_source(self, blob: Part, access: PartAccess) -> None:
        if not (access is PartAccess.SHOWN or self.bases.has(blob.key) or await self.sources.holders(blob)):
            raise DeferredToRegistryError(DeclineReason.NO_SOURCE, str(blob.digest))

    async def _check_index(
        self, listing: ListedPart, own: Descriptor, index: Manifest, builder: Builder
    ) -> None:
        """Try the image for this node's platform. The client may ask for every other platform too."""
        is_affordable = builder.allowance.pulls_left(trio.current_time()) >= len(index.manifests)
        if not (is_affordable or listing.part.is_in_outage):
            raise DeferredToRegistryError(DeclineReason.CLIENT_LIMIT)
        entry = choose(index.manifests, self.platform) or index.manifests[0]
        await self._follow(listing.child(own, entry.descriptor), builder)

    async def _open(
        self, listing: ListedPart, builder: Builder, requested: RequestedRange | None
    ) -> RegistryResponse:
        part, size = listing.part, listing.size
        if listing.base is not None:
            self.bases.keep(listing.base)
        self.bases.note_use(part.digest)
        source = await self.bases.open_stored(part.key) or self.bases.open_download(part, size)
        try:
            if not isinstance(source, ArrivingBlob):
                return blob_response(
                    part.digest, source.size, ResponseOutcome.LOCAL, LOCAL, requested, source
                )
            wanted = None if requested is None else requested.within(size)
            wait = math.inf if builder.is_sticky else SOURCE_WAIT
            await source.begin(0 if wanted is None else wanted.start, wait=wait)
            return blob_response(part.digest, size, ResponseOutcome.PEER, PEER, requested, source)
        except BaseException:
            await close_source(source)
            raise

    def _record_failure(self, listing: ListedPart, builder: Builder) -> None:
        """Decline an image for a while, so that a sticky client's retry uses the registry."""
        self._failed_until[listing.root] = trio.current_time() + RETRY_INTERVAL
        builder.allowance.indexes.pop(listing.root, None)


def _take_name(name: Reference, builder: Builder) -> None:
    if not builder.allowance.take_name(name, trio.current_time()):
        raise DeferredToRegistryError(DeclineReason.CLIENT_LIMIT)
