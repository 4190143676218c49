"""Restricts each manifest to the repositories under which some node has stored it.

A registry authorizes access only to its own repositories. Without this check, a pod could obtain a private
image by requesting its digest under another registry: one that the pod's author controls, or one that does
not exist and therefore always appears to be down.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.registry.resolve.pulls import pinned
from spegel_gossip.routing.directory.facts import Fact, FactKey, FactKind
from spegel_gossip.routing.interface import Facts, Purpose, Router, RoutingError
from spegel_gossip.util.bounded import BoundedTable

MAX_REQUESTED: Final = 4_096

COMMIT_TIMEOUT: Final = 60.0
"""Seconds for which a manifest request is remembered while containerd downloads the manifest.

A manifest that is stored within this time is attributed to the repository in the request.
"""

RETRY_DELAYS: Final = (0.01, 0.02, 0.04, 0.08, 0.15, 0.3, 0.4)
"""Seconds between retries while waiting for a peer to publish a newly fetched manifest's repository."""

RETRY_TIMEOUT: Final = 3.0
"""Seconds after which to stop retrying the lookup of whether a manifest belongs to a repository.

A single lookup takes over a second if the nodes that store the answer are unreachable.
"""

SETTLED_DELAY: Final = 0.1
"""The longest retry delay, in seconds, for a manifest that is already known under another repository."""

BLOB_LOOKUP_TIMEOUT: Final = 0.25
"""Seconds that a `/blobs/` request waits to learn from the cluster whether its digest is a manifest."""

BLOB_CACHE_INTERVAL: Final = 1.0


@dataclass(slots=True)
class _BlobLookup:
    lock: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)
    is_blob_until: float = 0.0


class ManifestScope:
    def __init__(self, facts: Facts, router: Router, is_legacy: Callable[[str], bool]) -> None:
        """`is_legacy(name)` returns whether a member runs an old release that publishes no repositories."""
        self._facts = facts
        self._router = router
        self._is_legacy = is_legacy
        self._published: dict[Digest, set[FactKey]] = {}
        self._blob_lookups: BoundedTable[Digest, _BlobLookup] = BoundedTable(MAX_REQUESTED)
        self._requested: BoundedTable[Digest, tuple[Reference, float]] = BoundedTable(MAX_REQUESTED)

    def add(self, name: Reference, digest: Digest) -> None:
        """Publish that this node holds a manifest for the repository of `name`."""
        for key in (_key(pinned(name, digest)), _key(digest)):
            self._published.setdefault(digest, set()).add(key)
            self._facts.publish(key, Fact(0))

    def requested(self, name: Reference, digest: Digest) -> None:
        self._requested[digest] = name, trio.current_time()

    def blob_added(self, digest: Digest) -> None:
        """Publish the repository of a newly stored manifest, taking it from the last request for `digest`.

        Concurrent pulls on other nodes need this before the image is complete. containerd locks a digest
        while fetching it, so the last request is the one that succeeded.
        """
        if (request := self._requested.pop(digest, None)) is not None:
            name, requested_at = request
            if trio.current_time() - requested_at < COMMIT_TIMEOUT:
                self.add(name, digest)

    def blob_removed(self, digest: Digest) -> None:
        for key in self._published.pop(digest, ()):
            self._facts.withdraw(key)
            self._facts.withdraw(FactKey(FactKind.LOCAL, key.subject))

    async def allows(self, name: Reference, digest: Digest) -> bool:
        if await self._is_published(pinned(name, digest)):
            return True
        return not await self._is_published(digest) and await self._has_legacy_holder(digest)

    async def allows_soon(self, name: Reference, digest: Digest) -> bool:
        """Return whether a manifest may be served under the repository of `name`, retrying briefly.

        The manifest can arrive from a peer before that peer has published its repository in the directory.
        """
        deadline = trio.current_time() + RETRY_TIMEOUT
        for delay in RETRY_DELAYS:
            if await self.allows(name, digest):
                return True
            if trio.current_time() >= deadline:
                break
            if delay > SETTLED_DELAY and await self._is_published(digest):
                break
            await trio.sleep(delay)
        return await self._is_published(pinned(name, digest))

    async def allows_as_blob(self, name: Reference, digest: Digest) -> bool:
        """Return whether a digest may be served as a blob under the repository of `name`.

        Layers and configs are shared across repositories. A manifest is allowed only under a repository for
        which some node holds it.
        """
        is_manifest = self._facts.own(_key(digest)) is not None
        # Parallel ranges and resumed downloads share one lookup, which keeps them in their order.
        if (lookup := self._blob_lookups.get(digest)) is None:
            lookup = self._blob_lookups[digest] = _BlobLookup()
        async with lookup.lock:
            if not is_manifest and trio.current_time() >= lookup.is_blob_until:
                with trio.move_on_after(BLOB_LOOKUP_TIMEOUT):
                    is_manifest = await self._is_published(digest)
                if not is_manifest:
                    lookup.is_blob_until = trio.current_time() + BLOB_CACHE_INTERVAL
        return not is_manifest or await self._is_published(pinned(name, digest))

    async def _is_published(self, subject: Reference | Digest) -> bool:
        key = _key(subject)
        return (self._facts.own(key) or await self._facts.lookup(key)) is not None

    async def _has_legacy_holder(self, digest: Digest) -> bool:
        try:
            found = await self._router.lookup(digest, Purpose.READ)
        except RoutingError:
            return False
        return any(self._is_legacy(peer.name) for peer in found.holders)


def _key(subject: Reference | Digest) -> FactKey:
    return FactKey(FactKind.MANIFEST, str(subject))
