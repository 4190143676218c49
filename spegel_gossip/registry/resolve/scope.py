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
"""Seconds for which to remember the repository from which containerd requested a manifest.

If containerd stores the manifest within this time, the manifest is recorded as belonging to that repository.
"""

RETRY_DELAYS: Final = (0.01, 0.02, 0.04, 0.08, 0.15, 0.3, 0.4)
"""Seconds between attempts to look up whether a manifest belongs to a repository.

A peer that has just downloaded the manifest needs a moment to announce which repository it came from.
"""

RETRY_TIMEOUT: Final = 3.0
"""Seconds after which to stop retrying the lookup of whether a manifest belongs to a repository.

A single lookup takes over a second if the nodes that store the answer are unreachable.
"""

SETTLED_DELAY: Final = 0.1
"""The retry delay, in seconds, above which a check of a manifest's repository may give up early.

The check of whether a manifest belongs to the requested repository is retried with growing delays. Past this
delay, it gives up if the manifest is known to belong to a different repository.
"""

BLOB_LOOKUP_TIMEOUT: Final = 0.25
"""Timeout in seconds for asking the cluster whether the digest in a `/blobs/` request is a manifest.

Unlike a layer, a manifest may be served only for the repositories that it belongs to.
"""

BLOB_CACHE_INTERVAL: Final = 1.0


@dataclass(slots=True)
class _BlobLookup:
    lock: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)
    is_blob_until: float = 0.0


class ManifestScope:
    def __init__(self, facts: Facts, router: Router, is_legacy: Callable[[str], bool]) -> None:
        """Set up the check of which repositories a manifest may be served from.

        Nodes tell the cluster which repository each of their manifests came from, but old releases do not.
        `is_legacy(name)` returns whether the named node runs such a release.
        """
        self._facts = facts
        self._router = router
        self._is_legacy = is_legacy
        self._published: dict[Digest, set[FactKey]] = {}
        self._blob_lookups: BoundedTable[Digest, _BlobLookup] = BoundedTable(MAX_REQUESTED)
        self._requested: BoundedTable[Digest, tuple[Reference, float]] = BoundedTable(MAX_REQUESTED)

    def add(self, name: Reference, digest: Digest) -> None:
        """Tell the cluster that this node has the manifest `digest`, and that it belongs to a repository.

        The repository is taken from the image reference `name`.
        """
        for key in (_key(pinned(name, digest)), _key(digest)):
            self._published.setdefault(digest, set()).add(key)
            self._facts.publish(key, Fact(0))

    def requested(self, name: Reference, digest: Digest) -> None:
        self._requested[digest] = name, trio.current_time()

    def blob_added(self, digest: Digest) -> None:
        """If the newly stored blob is a manifest, tell the cluster which repository it came from.

        This is done before the rest of the image arrives, because concurrent pulls on other nodes need to
        know. The repository is taken from containerd's last request for `digest`. containerd fetches a digest
        only once at a time, so its last request is the one that succeeded.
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
        """Return whether a manifest may be served for the repository of image `name`, retrying briefly.

        Some node must have announced that the manifest belongs to that repository. The retries are needed
        because a peer can send the manifest before its announcement is visible.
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
        """Return whether a `/blobs/` request for `digest` may be served in the repository of image `name`.

        Layers and configs are always allowed. The digest may also be that of a manifest, which is allowed
        only if some node has stored it for the same repository.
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
