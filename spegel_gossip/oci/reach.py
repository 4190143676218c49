"""Records which repositories are known to reference each digest on this node.

Operators choose which images to share by name, but a content store knows only digests. One layer can also
belong to both a shared and an excluded image. A digest is therefore served only after an image or request
with an allowed name has referenced it. Such a digest is called "reached".

Anyone can list any digest in an allowed image, so that proves nothing about a layer that a filtered
repository references too. Such a digest is "private", and is not reached, whichever reference came first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.bounded import BoundedTable

MAX_DIGESTS: Final = 200_000
"""Capacity of the digest-to-repositories table, which is used to apply image name filters to blobs.

At the limit, the least recently used digest is no longer shared. The capacity is twice the number of digests
that a node may advertise to the cluster.
"""

MAX_REPOSITORIES: Final = 64
"""The maximum number of repositories tracked per digest. Many repositories can share one base layer."""

Repository = tuple[str, str]
"""A (normalised registry, repository) pair."""


class Reach:
    """Maps each digest to the repositories that reference it."""

    def __init__(self) -> None:
        self._repositories: BoundedTable[Digest, tuple[Repository, ...]] = BoundedTable(MAX_DIGESTS)
        self.on_reached: Callable[[Digest], None] = lambda _digest: None
        """Called when `add` records a digest that was not known before."""
        self.private: dict[Digest, Repository] = {}
        """The first filtered repository that referenced each private digest, oldest first."""
        self.on_excluded: Callable[[Digest], None] = lambda _digest: None
        """Called when a digest becomes private."""

    def add(self, registry: str, repository: str, digests: Iterable[Digest]) -> None:
        """Record that an image or request in this repository references these digests."""
        named = ((registry, repository),)  # Most digests have one repository, and share this tuple.
        for digest in digests:
            known = self._repositories.get(digest)
            if known is None:
                self._repositories[digest] = named
                self.on_reached(digest)
            elif (registry, repository) in known:
                self._repositories.move_to_end(digest)
            else:
                self._repositories[digest] = (known + named)[-MAX_REPOSITORIES:]

    def exclude(self, registry: str, repository: str, digests: Iterable[Digest]) -> None:
        """Record that an image or request in this filtered repository references these digests."""
        named = registry, repository
        for digest in digests:
            if digest not in self.private:
                self.private[digest] = named
                self.on_excluded(digest)

    def forget(self, digest: Digest) -> None:
        self.private.pop(digest, None)
        self._repositories.pop(digest, None)

    def trim(self, is_held: Callable[[Digest], bool], *, keep: int) -> None:
        """Forget the digests that are not held, except the `keep` latest. Private digests stay private."""
        absent = [digest for digest in reversed(self._repositories) if not is_held(digest)]
        for digest in absent[keep:]:
            del self._repositories[digest]

    def is_reached(self, digest: Digest) -> bool:
        return digest in self._repositories and digest not in self.private

    def reaches(self, registry: str, repository: str, digest: Digest) -> bool:
        return (registry, repository) in self._repositories.get(digest, ())
