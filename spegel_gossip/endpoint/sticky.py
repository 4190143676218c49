"""Serves a manifest to podman, CRI-O or skopeo only if its image is public, and whole in the cluster.

These *sticky* clients download everything from the host that served the first manifest, so a later 404 would
fail the pull, and the registry would never check their credentials.

skopeo does not retry either, so it gets a multi-platform image only if the cluster has every platform. All of
them get only the digest that the registry itself has returned to a probe without credentials. Any other
program on the node, such as `curl`, is subject only to the tag policies and to `keyless.py`.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from spegel_gossip.endpoint.blobs import Blobs
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.endpoint.responses import MissingPlatformError
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError, ForeignManifestError
from spegel_gossip.interfaces.manifests import VerifiedManifest
from spegel_gossip.interfaces.routing import RoutingError
from spegel_gossip.net.clients import Client
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import IndexEntry, Manifest, Platform, parse_manifest_untrusted
from spegel_gossip.oci.platforms import normalize
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.oci.walk import walk
from spegel_gossip.oci.wholeness import MAX_MANIFESTS_VISITED
from spegel_gossip.probes.results import ProbeOutcome
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import effective_policy
from spegel_gossip.resolving.resolver import Resolver
from spegel_gossip.resolving.upstreams import Upstreams
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import map_concurrently

CHECK_TIMEOUT: Final = 3.0
"""Seconds allowed for checking that every blob of an image is available in the cluster."""

CONCURRENT_CHECKS: Final = 8

PROMISE_INTERVAL: Final = 60.0
"""Seconds after serving an index for which its manifests are served without asking the registry again."""

RETRY_INTERVAL: Final = 60.0
"""Seconds for which the mirror declines an image after a pull of it from the cluster failed."""

MAX_TRACKED: Final = 4_096
"""At the limit, the registry is asked again about the oldest manifest."""


class StickyPulls:
    def __init__(
        self, resolver: Resolver, catalog: Catalog, upstreams: Upstreams, config: RegistryConfig
    ) -> None:
        self._resolver = resolver
        self._catalog = catalog
        self._upstreams = upstreams
        self._config = config
        self._promised_until: BoundedTable[Reference, float] = BoundedTable(MAX_TRACKED)
        self._failed_until: BoundedTable[Digest, float] = BoundedTable(MAX_TRACKED)

    async def resolve(
        self,
        name: Reference,
        client: Client,
        by_tag_policy: Callable[[], Awaitable[tuple[VerifiedManifest, str]]],
        *,
        manifests: Manifests,
        blobs: Blobs,
    ) -> tuple[VerifiedManifest, str]:
        """Return a name's manifest, and why it is served. `by_tag_policy` resolves it as for any program."""
        # The request names no platform. Assume this node's only if a retry can correct the guess.
        platform = None if client is Client.STICKY_NO_RETRY else self._catalog.platform

        async def load(digest: Digest) -> VerifiedManifest:
            manifest = await manifests.get(digest, may_lease=False)
            await self._require_complete(manifest, platform, manifests, blobs)
            return manifest

        if name.digest is not None and trio.current_time() < self._promised_until.get(name, -math.inf):
            with suppress(RoutingError, DeferredToRegistryError):
                if not self._resolver.handles(name) or await self._catalog.scope.allows(name, name.digest):
                    why = "the manifest belongs to an image index that the mirror just served"
                    return await load(name.digest), why
            self.record_failure(name.digest)
            raise MissingPlatformError(f"the cluster does not have a complete copy of {name}")
        is_unqualified = client is Client.STICKY_UNQUALIFIED
        if is_unqualified or self._config.resolve_policies.policy_of(name) is ResolvePolicy.CLUSTER:
            manifest, why = await by_tag_policy()
            await self._require_complete(manifest, platform, manifests, blobs)
        elif effective_policy(name, self._config) is ResolvePolicy.REGISTRY:
            raise DeferredToRegistryError(DeclineReason.ONLY_THE_REGISTRY)
        else:
            manifest, why = await self._resolve_if_public(name, load)
        if not is_unqualified:
            self._promise(name, manifest)
        return manifest, why

    async def _resolve_if_public(
        self, name: Reference, load: Callable[[Digest], Awaitable[VerifiedManifest]]
    ) -> tuple[VerifiedManifest, str]:
        """Serve what the registry returns to a probe, or in an outage what it has returned before.

        If the probe and the latest pull disagree, either may be outdated, so the registry must decide.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._upstreams.refresh, name.registry)
            known = await self._catalog.find(name)
        began_at = trio.current_time()
        probe = await self._upstreams.probe(name)

        async def load_in_scope(digest: Digest) -> VerifiedManifest:
            if not await self._catalog.scope.allows(name, digest):
                raise ForeignManifestError(pinned(name, digest))
            return await load(digest)

        if probe.shows_public_repository and (digest := name.digest or probe.digest):
            if known and known[0].digest != digest:
                self._catalog.contradict(name, digest, known)
                raise DeferredToRegistryError(DeclineReason.CONTRADICTED)
            manifest = await load_in_scope(digest)
            await self._require_unsigned(name, manifest)
            return manifest, "the registry confirmed this public image"
        if known and (
            served := await self._resolver.cover_only_attempt(name, known[0], load_in_scope, probe, began_at)
        ):
            return served
        raise DeferredToRegistryError(DeclineReason.NOT_PUBLIC, probe.detail)

    async def _require_unsigned(self, name: Reference, manifest: VerifiedManifest) -> None:
        """Leave an image to the registry unless the registry says that it has no cosign signature."""
        entries = parse_manifest_untrusted(manifest.content).manifests[:MAX_MANIFESTS_VISITED]
        outcomes: set[ProbeOutcome] = set()

        async def look_up(digest: Digest) -> None:
            if digest == manifest.digest or await self._catalog.scope.allows(name, digest):
                signature = Reference(name.registry, name.repository, f"{digest}.sig".replace(":", "-"), None)
                outcomes.add((await self._upstreams.probe(signature)).outcome)

        async with trio.open_nursery() as nursery:
            for digest in {manifest.digest, *(entry.descriptor.digest for entry in entries)}:
                nursery.start_soon(look_up, digest)
        if outcomes != {ProbeOutcome.NOT_FOUND}:
            raise DeferredToRegistryError(DeclineReason.MAY_BE_SIGNED)

    def _promise(self, name: Reference, manifest: VerifiedManifest) -> None:
        for entry in parse_manifest_untrusted(manifest.content).manifests:
            self._promised_until[pinned(name, entry.descriptor.digest)] = (
                trio.current_time() + PROMISE_INTERVAL
            )

    def record_failure(self, digest: Digest) -> None:
        """Decline manifests that reference `digest` for a while, so that a retry uses the registry."""
        self._failed_until[digest] = trio.current_time() + RETRY_INTERVAL

    async def _require_complete(
        self, root: VerifiedManifest, platform: Platform | None, manifests: Manifests, blobs: Blobs
    ) -> None:
        """Check that the cluster can serve an image for `platform`, or for all platforms if that is None.

        Raises:
            DeferredToRegistryError, RoutingError, NotAManifestError: part of the image is unavailable.
        """
        with trio.move_on_after(CHECK_TIMEOUT):
            digests = await self._blobs_of(root, platform, manifests)
            # Contact the nodes directly, because the directory may still list a node that has just died.
            await map_concurrently(blobs.head, digests, limit=CONCURRENT_CHECKS)
            return
        raise DeferredToRegistryError(DeclineReason.HOLDERS_SILENT, f"within {CHECK_TIMEOUT:g} s")

    async def _blobs_of(
        self, root: VerifiedManifest, platform: Platform | None, manifests: Manifests
    ) -> set[Digest]:
        now = trio.current_time()

        async def read(digest: Digest) -> Manifest:
            found = root if digest == root.digest else await manifests.get(digest, may_lease=False)
            if any(now < self._failed_until.get(child, -math.inf) for child in found.children):
                raise DeferredToRegistryError(DeclineReason.FAILED_RECENTLY)
            return parse_manifest_untrusted(found.content)

        def follow(index: Manifest) -> Sequence[IndexEntry]:
            return [
                entry for entry in index.manifests if _matches_platform(entry, platform)
            ] or index.manifests

        blobs: set[Digest] = set()
        for visit in await walk(root.digest, read, follow):
            if visit.manifest is None:
                raise DeferredToRegistryError(DeclineReason.TOO_MANY_MANIFESTS)
            if not visit.manifest.manifests:
                blobs.update(part.digest for part in visit.manifest.children)
        return blobs


def _matches_platform(entry: IndexEntry, platform: Platform | None) -> bool:
    """Return whether an index entry has the OS and architecture of `platform`, ignoring the variant."""
    if platform is None or entry.platform is None:
        return True
    offered = normalize(entry.platform)
    wanted = normalize(platform)
    return (offered.os, offered.architecture) == (wanted.os, wanted.architecture)
