"""Garbage collection for image layouts.

The collector keeps every blob reachable from `index.json`, recent blobs that may not be tagged yet, and blobs
that are being downloaded. It also keeps every image that contains a recent or downloading blob, because a
pull can outlast the grace period.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, parse_manifest_untrusted
from spegel_gossip.stores.layout.directory import (
    INDEX_NAME,
    LayoutDirectory,
    LockedError,
    lock_directory,
    locked,
    remove_ingest,
)
from spegel_gossip.util.paths import is_dir

DEFAULT_GRACE = 3_600.0
"""Seconds for which garbage collection skips new or reused blobs, so that a pull has time to tag them."""


@dataclass(frozen=True, slots=True)
class CollectionResult:
    """The blobs and abandoned downloads that garbage collection removed."""

    blobs: tuple[Digest, ...]
    bytes: int
    ingests: tuple[str, ...]


def collect(layout: LayoutDirectory, *, before: float) -> CollectionResult:
    """Delete unreferenced blobs and abandoned downloads that are older than the Unix time `before`.

    Raises:
        LockedError: another process is changing the layout. Retry.
        ContentStoreUnavailableError: the layout or its index is invalid. Nothing was removed.
        OSError: a disk operation failed.
    """
    # The lock stops writers from tagging or reusing a blob that is about to be deleted.
    with locked(layout.path):
        layout.check()
        index = layout.read_index()
        if index.faults:
            raise ContentStoreUnavailableError(
                f"{layout.path / INDEX_NAME}: {index.faults[0]}: correct the entry first, or garbage "
                "collection would delete its blobs"
            )
        roots = [entry.target.digest for entry in index.entries]
        downloading, ingests = _collect_ingests(layout, before)
        blobs = _stats(layout)
        recent = [digest for digest, status in blobs.items() if status.st_mtime >= before]
        needed = _needed(layout, blobs, roots, wanted=[*recent, *downloading])
        unreferenced = sorted(digest for digest in blobs if digest not in needed)
        for digest in unreferenced:
            Path(layout.content.blob_path(digest)).unlink(missing_ok=True)
    return CollectionResult(
        tuple(unreferenced), sum(blobs[digest].st_size for digest in unreferenced), tuple(ingests)
    )


def _stats(layout: LayoutDirectory) -> dict[Digest, os.stat_result]:
    found = {}
    for digest in sorted(layout.content.digests()):
        with suppress(FileNotFoundError):
            found[digest] = Path(layout.content.blob_path(digest)).stat()
    return found


def _collect_ingests(layout: LayoutDirectory, before: float) -> tuple[list[Digest], list[str]]:
    """Delete unfinished downloads that have no writer and are older than the Unix time `before`.

    Returns the digests of the remaining downloads, and the directory names of the deleted ones.
    """
    kept: list[Digest] = []
    removed: list[str] = []
    if not is_dir(layout.content.ingests):
        return kept, removed
    for path in sorted(layout.content.ingests.iterdir()):
        digest = Digest.parse_or_none(path.name.replace("-", ":", 1))
        digests = [] if digest is None else [digest]
        try:
            lock = lock_directory(path)
        except LockedError, FileNotFoundError, NotADirectoryError:
            kept.extend(digests)
            continue
        try:
            if _modified_at(path) >= before:
                kept.extend(digests)
                continue
            with suppress(OSError):
                remove_ingest(path)
                removed.append(path.name)
        finally:
            os.close(lock)
    return kept, removed


def _modified_at(path: Path) -> float:
    times = [path.stat().st_mtime]
    with suppress(FileNotFoundError):
        times.append((path / "data").stat().st_mtime)
    return max(times)


def _needed(
    layout: LayoutDirectory, blobs: dict[Digest, os.stat_result], roots: list[Digest], wanted: list[Digest]
) -> set[Digest]:
    """Return the digests of the blobs that garbage collection must keep.

    These are `roots`, `wanted`, the manifests that contain a blob in `wanted`, and everything that any of
    them references.
    """
    children = {digest: _children(layout, digest, status.st_size) for digest, status in blobs.items()}
    parents: dict[Digest, list[Digest]] = {}
    for parent, parts in children.items():
        for part in parts:
            parents.setdefault(part, []).append(parent)
    return _reachable([*roots, *_reachable(wanted, parents)], children)


def _reachable(start: Iterable[Digest], edges: Mapping[Digest, Iterable[Digest]]) -> set[Digest]:
    reached: set[Digest] = set()
    pending = list(start)
    while pending:
        if (digest := pending.pop()) not in reached:
            reached.add(digest)
            pending.extend(edges.get(digest, ()))
    return reached


def _children(layout: LayoutDirectory, digest: Digest, size: int) -> tuple[Digest, ...]:
    """Return the digests that a blob references, if it is a manifest."""
    if size > MAX_MANIFEST_BYTES:
        return ()
    try:
        with Path(layout.content.blob_path(digest)).open("rb") as file:
            # Most blobs are layers, which the first byte rules out.
            head = file.read(1)
            if head != b"{" and not head.isspace():
                return ()
            manifest = parse_manifest_untrusted(head + file.read(MAX_MANIFEST_BYTES))
    except InvalidManifestError, FileNotFoundError:
        return ()
    return tuple(child.digest for child in manifest.children)
