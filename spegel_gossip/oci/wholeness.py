"""Checks whether an image is complete on this node, which is required to advertise its tag.

An image is complete if its manifest, config and all layers are present. An index is complete if one of its
images is, since a node pulls only its own platform.
"""

from collections.abc import Callable
from dataclasses import dataclass

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import Manifest, ManifestKind
from spegel_gossip.oci.media_type import MANIFESTS

MAX_MANIFESTS_VISITED = 512
"""The maximum number of manifests to read for one image.

Real indexes have a few dozen entries. A hostile tree of indexes must not keep a thread busy for minutes.
"""

MAX_DEPTH = 4
"""Maximum nesting of indexes. No more than two levels have been seen in practice."""


@dataclass(frozen=True, slots=True)
class Wholeness:
    is_whole: bool

    looked_at: tuple[Digest, ...]
    """The digests of the manifests and blobs that were checked to decide whether the image is complete.

    Repeat the check when any of them is added to or removed from the content store.
    """


def wholeness(
    root: Digest, *, is_held: Callable[[Digest], bool], manifest: Callable[[Digest], Manifest]
) -> Wholeness:
    """Check whether all the blobs of an image are present.

    Args:
        root: the digest of the image's manifest or index
        is_held: returns whether a blob is stored on this node
        manifest: reads and parses a stored manifest

    Raises:
        InvalidManifestError: `root` is not a valid manifest. An invalid nested manifest only makes its own
            branch incomplete.
    """
    traversal = _Traversal(is_held, manifest)
    traversal.looked_at[root] = None
    is_whole = is_held(root) and traversal.is_complete(manifest(root))
    return Wholeness(is_whole, tuple(traversal.looked_at))


class _Traversal:
    """Walks an image's manifests to check that all blobs are stored, visiting each manifest only once."""

    def __init__(self, is_held: Callable[[Digest], bool], manifest: Callable[[Digest], Manifest]) -> None:
        self._is_held = is_held
        self._manifest = manifest
        self._results: dict[Digest, bool] = {}
        self.looked_at: dict[Digest, None] = {}

    def is_complete(self, manifest: Manifest, depth: int = 0) -> bool:
        # Lists, not generators: a walk that stops at the first absent part would leave
        # the others out of looked_at.
        if manifest.kind is not ManifestKind.INDEX:
            parts = [self._has_blob(part.digest) for part in manifest.children]
            return all(parts)
        entries = [entry.descriptor for entry in manifest.manifests if not entry.is_attestation]
        # buildkit's cache is an index that names layers: those are parts, not platforms.
        parts = [self._has_blob(entry.digest) for entry in entries if entry.media_type not in MANIFESTS]
        images = [
            self._is_child_complete(entry.digest, depth) for entry in entries if entry.media_type in MANIFESTS
        ]
        return all(parts) and (any(images) or not images)

    def _has_blob(self, digest: Digest) -> bool:
        self.looked_at[digest] = None
        return self._is_held(digest)

    def _is_child_complete(self, digest: Digest, depth: int) -> bool:
        if digest not in self._results:
            may_descend = depth < MAX_DEPTH and len(self._results) < MAX_MANIFESTS_VISITED
            self._results[digest] = (
                self._has_blob(digest) and may_descend and self._read_and_check(digest, depth + 1)
            )
        return self._results[digest]

    def _read_and_check(self, digest: Digest, depth: int) -> bool:
        try:
            return self.is_complete(self._manifest(digest), depth)
        except InvalidManifestError:
            return False
