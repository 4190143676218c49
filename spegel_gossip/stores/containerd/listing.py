"""Lists and looks up containerd's content. All functions block."""

from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import ContentNotFoundError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES
from spegel_gossip.stores import metrics
from spegel_gossip.stores.containerd.config import CONTENT_PLUGIN
from spegel_gossip.stores.containerd.service import ContainerdService
from spegel_gossip.stores.content_root import ContentRoot
from spegel_gossip.stores.inventory import ImageRecord
from spegel_gossip.util.node_files import is_in_pod

TEST_DOWNLOADS = 2
"""Attempts of `_shows_downloads`. A garbage collection can remove a test download before it is seen."""

TEST_TIMEOUT = 5.0

ROOT_SAMPLE = 3
"""The number of blobs to look for on disk when checking that a directory is containerd's content store."""


@dataclass(frozen=True, slots=True)
class Listing:
    """All images of a containerd namespace, and the blobs added or removed since the last listing."""

    root: ContentRoot | None
    actual_root: Path
    """containerd's root directory as it reports it, or else as it is configured here."""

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
    root = choose_root(service, configured_root, listed)
    stored = listed
    if root is not None:
        on_disk = root.digests()
        stored = {digest: size for digest, size in listed.items() if digest in on_disk}
        metrics.BLOBS_VANISHED.inc(len(listed) - len(stored))
    return Listing(
        root=root,
        actual_root=Path(exported).parent if exported else configured_root,
        added={digest: size for digest, size in stored.items() if known.get(digest) != size},
        removed=[digest for digest in known if digest not in stored],
        images=service.images(),
        namespaces=service.namespaces(),
    )


def choose_root(
    service: ContainerdService, configured: Path, listed: Collection[Digest]
) -> ContentRoot | None:
    """Return the directory from which containerd's blobs can be read, or None if none is accessible.

    The path that containerd reports is tried first, then the `configured` one. Inside a pod, either may lead
    to an unrelated directory, or to the old copy of a store that has moved. A directory must therefore have
    one of the `listed` blobs. If the directory could still be an old copy, a test download must appear in it.
    Outside a pod, the directory of an empty store need not exist yet.
    """
    exported = service.content_root()
    paths = dict.fromkeys(Path(one) for one in (exported, configured / CONTENT_PLUGIN) if one)
    sample = list(islice(listed, ROOT_SAMPLE))
    for root in map(ContentRoot, paths):
        if not sample and not is_in_pod():
            if root.is_readable() or root.is_not_created_yet():
                return root
        elif root.is_readable() and _has_sample(service, root, sample):
            # A pod keeps its mount when the node's directory is replaced.
            is_certain = str(root.path) == exported and (not is_in_pod() or {*listed} <= {*root.digests()})
            if is_certain or any(_shows_downloads(service, root) for _ in range(TEST_DOWNLOADS)):
                return root
    return None


def _has_sample(service: ContainerdService, root: ContentRoot, sample: Collection[Digest]) -> bool:
    """Return True if a directory has one of the blobs, or if containerd has deleted them all meanwhile."""
    return any(root.blob_size(one) is not None for one in sample) or all(
        service.blob_size(one) is None for one in sample
    )


def _shows_downloads(service: ContainerdService, root: ContentRoot) -> bool:
    """Return whether an empty test download appears in a directory, or True if containerd refuses it."""
    blob = Descriptor(Digest.parse(f"sha256:{0:064}"), 0, "application/octet-stream")
    with suppress(SpegelGossipError), closing(service.writer(blob, lease="", timeout=TEST_TIMEOUT)) as writer:
        writer.open()
        try:
            return any(root.ingest_ref(one).endswith(writer.ref) for one in root.ingest_ids())
        finally:
            service.abort(writer.ref)
    return True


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
