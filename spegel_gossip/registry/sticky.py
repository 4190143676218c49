"""Admits pulls by clients that stay with the host that sent the first manifest: podman, CRI-O and skopeo.

For these clients a manifest is a promise of everything that it references, because a later 404 is fatal.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import IndexEntry, Platform, parse_manifest_untrusted
from spegel_gossip.oci.platforms import normalize
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.wholeness import MAX_MANIFESTS_VISITED
from spegel_gossip.registry.blobs import Blobs
from spegel_gossip.registry.manifests import Manifests, VerifiedManifest
from spegel_gossip.registry.resolve.pulls import pinned
from spegel_gossip.registry.responses import DeferredToRegistryError
from spegel_gossip.routing.interface import RoutingError
from spegel_gossip.util.bounded import BoundedTable

CHECK_TIMEOUT: Final = 3.0
"""Seconds to find a holder for every blob of an image."""

CONCURRENT_CHECKS: Final = 8

PROMISE_INTERVAL: Final = 60.0
"""Seconds for which the admission of an index also covers its manifests."""

RETRY_INTERVAL: Final = 60.0
"""Seconds for which an image is left to the registry after its pull failed here."""

MAX_TRACKED: Final = 4_096


class StickyPulls:
    def __init__(self, manifests: Manifests, blobs: Blobs) -> None:
        self._manifests = manifests
        self._blobs = blobs
        self._promised_until: BoundedTable[Reference, float] = BoundedTable(MAX_TRACKED)
        self._failed_until: BoundedTable[Digest, float] = BoundedTable(MAX_TRACKED)

    def promise(self, name: Reference, manifest: VerifiedManifest) -> None:
        for entry in _entries(manifest):
            self._promised_until[pinned(name, entry.descriptor.digest)] = (
                trio.current_time() + PROMISE_INTERVAL
            )

    def is_promised(self, name: Reference) -> bool:
        return trio.current_time() < self._promised_until.get(name, -math.inf)

    def record_failure(self, digest: Digest) -> None:
        """Refuse manifests that reference `digest`, so that the client's retry goes to the registry."""
        self._failed_until[digest] = trio.current_time() + RETRY_INTERVAL

    async def require_complete(self, root: VerifiedManifest, platform: Platform | None) -> None:
        """Check that the cluster can serve an image for one platform, or for all if it is None.

        Raises:
            DeferredToRegistryError, RoutingError, NotAManifestError: it cannot.
        """
        with trio.move_on_after(CHECK_TIMEOUT):
            await self._require_blobs(await self._blobs_of(root, platform))
            return
        raise DeferredToRegistryError(f"the image's holders did not respond within {CHECK_TIMEOUT:g} s")

    async def _blobs_of(self, root: VerifiedManifest, platform: Platform | None) -> set[Digest]:
        blobs: set[Digest] = set()
        manifests, now = [root], trio.current_time()
        for manifest in manifests:
            if any(now < self._failed_until.get(child, -math.inf) for child in manifest.children):
                raise DeferredToRegistryError("a recent pull of this image from the cluster failed")
            if not (entries := _entries(manifest)):
                blobs.update(manifest.children)
            for entry in [one for one in entries if _suits(one, platform)] or entries:
                if len(manifests) >= MAX_MANIFESTS_VISITED:
                    raise DeferredToRegistryError("the image has too many manifests")
                manifests.append(await self._manifests.get(entry.descriptor.digest, may_lease=False))
        return blobs

    async def _require_blobs(self, pending: set[Digest]) -> None:
        """Ask the holders themselves: the directory may still list a node that has just died."""
        failures: list[RoutingError] = []

        async def check() -> None:
            try:
                while pending:
                    await self._blobs.head(pending.pop())
            except RoutingError as exc:
                failures.append(exc)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENT_CHECKS):
                nursery.start_soon(check)
        if failures:
            raise failures[0]


def _entries(manifest: VerifiedManifest) -> Sequence[IndexEntry]:
    return parse_manifest_untrusted(manifest.content).manifests


def _suits(entry: IndexEntry, platform: Platform | None) -> bool:
    """Ignores the variant, since the client may choose any."""
    if platform is None or entry.platform is None:
        return True
    offered, wanted = normalize(entry.platform), normalize(platform)
    return (offered.os, offered.architecture) == (wanted.os, wanted.architecture)
