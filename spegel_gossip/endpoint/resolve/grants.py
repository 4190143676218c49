"""Remembers the logins with which the registry has served each image, for the policy `login`.

containerd downloads a manifest only after it has resolved the name with the same login, so the download
proves a *grant*. A grant is for one image, so a revoked login gets no image that it has not had before.
Grants are shared facts, which all holders of the image copy and save.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from spegel_gossip.interfaces.content import BlobAdded, ContentEvent
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.ledger.resolutions import MAX_COMMIT_MS
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.util.bounded import BoundedTable

NO_LOGIN: Final = "none"
"""The pull has no pull secret. The image is public, or containerd has a login of its own."""

MAX_DOWNLOADS: Final = 1_024
"""Manifests that are requested but not yet stored. At the limit, the oldest earns no grant."""


class Grants:
    """Every `image` is a repository with a digest. A `login` is a slow hash of one, or `NO_LOGIN`."""

    def __init__(self, facts: Facts, cluster_ms: Callable[[], int]) -> None:
        self._facts = facts
        self._cluster_ms = cluster_ms
        self._downloads: BoundedTable[tuple[Reference, str], int] = BoundedTable(MAX_DOWNLOADS)

    def requested(self, image: Reference, login: str) -> None:
        """Record a download. It earns a grant once the manifest is in this node's store.

        Programs such as nerdctl and BuildKit withhold their login from a mirror, so their pulls look
        anonymous. They normally store their images in another namespace of containerd.
        """
        self._downloads[image, login] = self._cluster_ms()

    def on_content(self, event: ContentEvent) -> None:
        if not isinstance(event, BlobAdded):
            return
        for image, login in [one for one in self._downloads if one[0].digest == event.digest]:
            requested_at_ms, key = self._downloads.pop((image, login)), _key(image, login)
            if self._cluster_ms() - requested_at_ms < MAX_COMMIT_MS and not self._facts.known(key):
                self._facts.publish(key, Fact(requested_at_ms))
                self._facts.publish(_any_key(image), Fact(1))

    async def allows(self, image: Reference, login: str | None) -> bool:
        """`login` is None if the mirror could not learn it. An image with no login is open to all."""
        keys = [_key(image, one) for one in dict.fromkeys((login or NO_LOGIN, NO_LOGIN))]
        return any(map(self._facts.known, keys)) or any([await self._facts.lookup(key) for key in keys])

    def knows_any(self, image: Reference) -> bool:
        """Return whether some login has a grant for an image that this node holds."""
        return self._facts.known(_any_key(image)) is not None

    async def has_any(self, image: Reference) -> bool:
        return await self._facts.lookup(_any_key(image)) is not None


def topic_of(image: Reference) -> str:
    return f"{repository_of(image)} logins {image.digest}"


def _any_key(image: Reference) -> FactKey:
    return FactKey(FactKind.GRANTED, topic_of(image))


def _key(image: Reference, login: str) -> FactKey:
    # With the image in the hash, nobody can turn this grant into one for another image.
    return FactKey(FactKind.GRANTED, f"{topic_of(image)} at {Digest.of(f'{image} {login}'.encode())}")
