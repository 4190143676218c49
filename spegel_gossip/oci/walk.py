"""Walks the manifests of an image, from its root down through any indexes."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import IndexEntry, Manifest, Platform
from spegel_gossip.oci.media_type import MANIFESTS
from spegel_gossip.oci.wholeness import MAX_DEPTH, MAX_MANIFESTS_VISITED

type ReadManifest = Callable[[Digest], Awaitable[Manifest | None]]
"""Loads a manifest, or returns None if it is unavailable."""

type Follow = Callable[[Manifest], Sequence[IndexEntry]]
"""Selects the entries of an index to descend into."""


@dataclass(frozen=True, slots=True)
class Visit:
    """One manifest of an image."""

    digest: Digest

    manifest: Manifest | None
    """None if the manifest is unavailable or lies beyond the limits of the walk."""

    path: tuple[IndexEntry, ...]
    """The index entries that lead here from the root."""

    @property
    def platform(self) -> Platform | None:
        """The platform that the index declares for this manifest."""
        return self.path[-1].platform if self.path else None


def all_entries(index: Manifest) -> list[IndexEntry]:
    """Return the entries that are manifests. A BuildKit cache is an index whose entries are layers."""
    return [entry for entry in index.manifests if entry.descriptor.media_type in MANIFESTS]


def image_entries(index: Manifest) -> list[IndexEntry]:
    """Return the entries that a runtime may pull, which excludes attestations."""
    return [entry for entry in all_entries(index) if not entry.is_attestation]


async def walk(root: Digest, read: ReadManifest, follow: Follow = all_entries) -> list[Visit]:
    """Visit an image's manifests depth first, each index before its entries and each entry once.

    A manifest below `MAX_DEPTH` is not read. After `MAX_MANIFESTS_VISITED`, one unread visit ends the list.
    """
    visits: list[Visit] = []
    seen: set[IndexEntry] = set()
    pending: list[tuple[IndexEntry, ...]] = [()]
    while pending and len(visits) <= MAX_MANIFESTS_VISITED:
        path = pending.pop()
        digest = path[-1].descriptor.digest if path else root
        is_within_limits = len(path) <= MAX_DEPTH and len(visits) < MAX_MANIFESTS_VISITED
        manifest = await read(digest) if is_within_limits else None
        visits.append(Visit(digest, manifest, path))
        if manifest is not None and manifest.manifests:
            entries = [entry for entry in dict.fromkeys(follow(manifest)) if entry not in seen]
            del entries[MAX_MANIFESTS_VISITED:]
            seen.update(entries)
            pending += [(*path, entry) for entry in reversed(entries)]
    return visits
