"""Lists and looks up containerd's content. All functions block."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from spegel_gossip.interfaces.content import ContentNotFoundError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES
from spegel_gossip.stores import metrics
from spegel_gossip.stores.containerd.config import CONTENT_PLUGIN
from spegel_gossip.stores.containerd.service import ContainerdService
from spegel_gossip.stores.content_root import ContentRoot
from spegel_gossip.stores.inventory import ImageRecord

ROOT_SAMPLE = 3
"""The number of blobs to look for on disk when checking that a directory is containerd's content store."""


@dataclass(frozen=True, slots=True)
class Listing:
    """All images of a containerd namespace, and the blobs added or removed since the last listing."""

    root: ContentRoot | None
    added: dict[Digest, int]
    removed: list[Digest]
    images: list[ImageRecord]
    namespaces: list[str]


def list_content(service: ContainerdService, configured_root: Path, known: Mapping[Digest, int]) -> Listing:
    """List containerd's images, and the blobs that were added or removed compared with `known`.

    `known` maps the previously seen blobs to their sizes. A blob whose file is missing counts as absent.
    """
    exported = service.content_root()
    listed = service.blobs()
    root = choose_root(exported, configured_root, listed)
    stored = listed
    if root is not None:
        on_disk = root.digests()
        stored = {digest: size for digest, size in listed.items() if digest in on_disk}
        metrics.BLOBS_VANISHED.inc(len(listed) - len(stored))
    return Listing(
        root=root,
        added={digest: size for digest, size in stored.items() if known.get(digest) != size},
        removed=[digest for digest in known if digest not in stored],
        images=service.images(),
        namespaces=service.namespaces(),
    )


def choose_root(exported: str | None, configured: Path, listed: Iterable[Digest]) -> ContentRoot | None:
    """Return the directory from which containerd's blobs can be read, or None if none is accessible.

    The path that containerd reports (`exported`) is tried first, then the `configured` one. Inside a pod,
    either path may lead to an unrelated directory. A directory is therefore accepted only if it contains one
    of the blobs that containerd's API lists (`listed`). If there are no blobs yet, it need not exist.
    """
    default = configured / CONTENT_PLUGIN
    roots = [ContentRoot(path) for path in ([Path(exported)] if exported else []) + [default]]
    sample = list(islice(listed, ROOT_SAMPLE))
    for root in roots:
        if root.is_readable() and (
            not sample or any(root.blob_size(digest) is not None for digest in sample)
        ):
            return root
    return next((root for root in roots if not sample and root.is_not_created_yet()), None)


@dataclass(frozen=True, slots=True)
class ContentReader:
    """Reads containerd's content from disk if it is mounted, and otherwise over gRPC."""

    service: ContainerdService
    root: ContentRoot | None

    def size(self, digest: Digest) -> int | None:
        """Return a blob's size, or None if containerd lacks the blob or its file has the wrong size."""
        on_disk = None if self.root is None else self.root.blob_size(digest)
        if self.root is not None and on_disk is None:
            return None
        size = self.service.blob_size(digest)
        return size if on_disk is None or size == on_disk else None

    def manifest(self, digest: Digest) -> bytes:
        """Read at most `MAX_MANIFEST_BYTES + 1` bytes of a manifest, enough to detect an oversized one."""
        if self.root is not None:
            return self.root.read_manifest(digest)
        data = self.service.read(digest, 0, MAX_MANIFEST_BYTES + 1)
        if data is None:
            raise ContentNotFoundError(digest)
        return data
