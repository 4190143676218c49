"""Records which digests on this node the operator's filters allow.

Operators choose which images to share by name, but a content store knows only digests. One layer can also
belong to both a shared and an excluded image. A digest is therefore served only after an image or request
with an allowed name has referenced it.

Anyone can list any digest in an allowed image, so that proves nothing about a layer that a filtered
repository references too. Such a digest is "private", and is not allowed, whichever reference came first.
"""

from collections.abc import Callable, Iterable
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.bounded import BoundedTable

MAX_DIGESTS: Final = 200_000
"""Capacity of the table of allowed digests.

At the limit, the least recently used digest is no longer shared. The capacity is twice the number of blobs
that a node may advertise to the cluster.
"""

type Repository = tuple[str, str]
"""A (normalised registry, repository) pair."""


class AllowedBlobs:
    def __init__(self) -> None:
        self._allowed: BoundedTable[Digest, None] = BoundedTable(MAX_DIGESTS)
        self.on_allowed: Callable[[Digest], None] = lambda _digest: None
        """Called when `add` records a digest that was not known before."""
        self.private: dict[Digest, Repository] = {}
        """The first filtered repository that referenced each private digest, oldest first."""
        self.on_excluded: Callable[[Digest], None] = lambda _digest: None
        """Called when a digest becomes private."""

    def add(self, digests: Iterable[Digest]) -> None:
        """Record that an allowed image or request references these digests."""
        for digest in digests:
            is_new = digest not in self._allowed
            self._allowed[digest] = None
            if is_new:
                self.on_allowed(digest)

    def exclude(self, registry: str, repository: str, digests: Iterable[Digest]) -> None:
        """Record that an image or request in this filtered repository references these digests."""
        named = registry, repository
        for digest in digests:
            if digest not in self.private:
                self.private[digest] = named
                self.on_excluded(digest)

    def forget(self, digest: Digest) -> None:
        self.private.pop(digest, None)
        self._allowed.pop(digest, None)

    def trim(self, is_held: Callable[[Digest], bool], *, keep: int) -> None:
        """Forget the digests that are not held, except the `keep` latest. Private digests stay private."""
        absent = [digest for digest in reversed(self._allowed) if not is_held(digest)]
        for digest in absent[keep:]:
            del self._allowed[digest]

    def is_allowed(self, digest: Digest) -> bool:
        return digest in self._allowed and digest not in self.private
