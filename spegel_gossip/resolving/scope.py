"""Allows a manifest to be served only under the repositories that it came from.

The mirror asks the registry named in a request whether the client may pull the image. Without this
restriction, an attacker could request a private image's digest and name another registry. That registry could
approve every request. It could also be nonexistent, which the mirror treats as an outage.
"""

from typing import Final

import trio

from spegel_gossip.interfaces.declines import ForeignManifestError
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.manifests import ManifestSource
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned

RETRY_DELAYS: Final = (0.01, 0.02, 0.04, 0.08, 0.15, 0.3, 0.4)
"""Seconds between attempts to look up whether a manifest belongs to a repository.

A peer that has just downloaded the manifest needs a moment to announce which repository it came from.
"""

RETRY_TIMEOUT: Final = 3.0
"""Seconds after which to stop retrying the lookup of whether a manifest belongs to a repository.

A single lookup takes over a second if the nodes that store the answer are unreachable.
"""

SETTLED_DELAY: Final = 0.1
"""Retry delay in seconds beyond which to give up on a manifest that is known only in other repositories."""

BLOB_LOOKUP_TIMEOUT: Final = 0.25
"""Seconds for asking the directory whether a blob is a manifest. After that, the blob's content decides."""


class ManifestScope:
    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._published: dict[Digest, set[FactKey]] = {}

    def add(self, name: Reference, digest: Digest) -> None:
        """Tell the cluster that the manifest `digest` belongs to the repository of the image `name`."""
        for key in (_key(pinned(name, digest)), _key(digest)):
            self._published.setdefault(digest, set()).add(key)
            self._facts.publish(key, Fact(0))

    def blob_removed(self, digest: Digest) -> None:
        for key in self._published.pop(digest, ()):
            self._facts.withdraw(key)
            for kind in (FactKind.LOCAL, FactKind.IMPORTED):
                self._facts.withdraw(FactKey(kind, key.subject))

    async def allows(self, name: Reference, digest: Digest) -> bool:
        return await self._is_published(pinned(name, digest))

    async def allows_with_retries(self, name: Reference, digest: Digest) -> bool:
        """Like `allows`, but retry briefly: a peer can send a manifest before its announcement is visible."""
        deadline = trio.current_time() + RETRY_TIMEOUT
        for delay in RETRY_DELAYS:
            if await self.allows(name, digest):
                return True
            if trio.current_time() >= deadline:
                break
            if delay > SETTLED_DELAY and await self._is_published(digest):
                break
            await trio.sleep(delay)
        return await self.allows(name, digest)

    async def guard_blob(self, name: Reference, digest: Digest, manifests: ManifestSource) -> None:
        """Apply the restriction to a `/blobs/` request, because manifests are stored as blobs too.

        Raises:
            ForeignManifestError: the blob is a manifest of another repository.
            RoutingError: no node responds that could rule that out.
        """
        is_manifest = self._facts.own(_key(digest)) is not None or await self._is_manifest(digest, manifests)
        if is_manifest and not await self.allows(name, digest):
            raise ForeignManifestError(name)

    async def _is_manifest(self, digest: Digest, manifests: ManifestSource) -> bool:
        if not manifests.is_local(digest):
            with trio.move_on_after(BLOB_LOOKUP_TIMEOUT):
                return await self._is_published(digest)
        return await manifests.is_manifest(digest)

    async def _is_published(self, subject: Reference | Digest) -> bool:
        key = _key(subject)
        return (self._facts.own(key) or await self._facts.lookup(key)) is not None


def _key(subject: Reference | Digest) -> FactKey:
    return FactKey(FactKind.MANIFEST, str(subject))
