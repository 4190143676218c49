"""Watches the content root for added and removed blobs and growing ingests."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores import metrics
from spegel_gossip.stores.content_root import (
    ALGORITHMS,
    INGEST_DATA,
    MAX_INGESTS,
    ContentRoot,
)
from spegel_gossip.stores.ingests import Ingests
from spegel_gossip.util.inotify import FileEvent, Inotify, Mask

log = structlog.get_logger(__name__)

BATCH_INTERVAL = 0.02
"""Seconds between reads of the inotify queue.

A fast download writes a thousand times a second. Batching reduces that to one stat per ingest and batch.
"""

RESCAN_INTERVAL = 1.0
"""Seconds between scans when the root is missing or inotify is unavailable."""

_DIRECTORY = Mask.CREATE | Mask.MOVED_TO | Mask.DELETE | Mask.MOVED_FROM
_FILES = _DIRECTORY | Mask.CLOSE_WRITE
_INGEST = _FILES | Mask.MODIFY
_GONE = Mask.DELETE | Mask.MOVED_FROM
_DIRECTORIES = ("blobs", "ingest")


@dataclass(frozen=True, slots=True)
class DiskCallbacks:
    """Synchronous callbacks for changes on disk."""

    on_watching: Callable[[], None]
    """The watches are in place. Rescan to catch earlier changes."""

    on_arrival: Callable[[Digest], None]
    """A file was renamed into `blobs/`. In containerd's store it may belong to any namespace."""

    on_removal: Callable[[list[Digest]], None]
    """Files disappeared from `blobs/`."""

    on_written_in_place: Callable[[Digest], None]
    """A file in `blobs/` was created or written in place, and may be incomplete."""

    on_file: Callable[[str], None]
    """The named file directly under the root was created, removed or written."""


class DiskWatch:
    """Watches one content root with inotify, falling back to polling."""

    def __init__(self, ingests: Ingests, callbacks: DiskCallbacks) -> None:
        self._ingests = ingests
        self._callbacks = callbacks
        self._root: ContentRoot | None = None
        self._seen: set[Digest] | None = None
        self._turn = trio.CancelScope()

    @property
    def root(self) -> ContentRoot | None:
        """The root that is watched, and that blobs are read from."""
        return self._root

    def follow(self, root: ContentRoot | None) -> None:
        """Watch another root, or none."""
        if (root and root.path) != (self._root and self._root.path):
            self._root = root
            self._seen = None
            self._ingests.clear()
            self._turn.cancel()

    async def run(self) -> None:
        """Watch until cancelled, even if the directory is removed or replaced."""
        while True:
            with trio.CancelScope() as self._turn:
                if self._root is None:
                    await trio.sleep_forever()
                else:
                    await self._watch(self._root)
                    try:
                        self._look(self._root)
                    except OSError as exc:
                        log.debug("content root cannot be listed", root=str(self._root.path), reason=str(exc))
                    await trio.sleep(RESCAN_INTERVAL)

    async def _watch(self, root: ContentRoot) -> None:
        try:
            inotify = Inotify()
        except OSError as exc:
            log.debug("cannot create an inotify instance", reason=str(exc))
            return
        try:
            await _until_made(inotify, root.path)
            await _Watches(inotify, root, self._ingests, self._callbacks).follow()
        except OSError as exc:
            # The root is missing, or the inotify watch limit is reached.
            log.debug("content root cannot be watched", root=str(root.path), reason=str(exc))
        finally:
            inotify.close()

    def _look(self, root: ContentRoot) -> None:
        self._ingests.scan(root)
        present = root.digests()
        if self._seen is not None:
            for digest in present - self._seen:
                self._callbacks.on_arrival(digest)
            self._callbacks.on_removal(sorted(self._seen - present))
        self._seen = present


async def _until_made(inotify: Inotify, path: Path) -> None:
    """Wait until a directory exists, or until its parent is removed or moved.

    Raises:
        OSError: the parent does not exist.
    """
    if os.access(path, os.F_OK):
        return
    watch = inotify.watch(path.parent, Mask.CREATE | Mask.MOVED_TO | Mask.MOVE_SELF)
    while not os.access(path, os.F_OK):
        await inotify.wait()
        if any(event.mask & (Mask.IGNORED | Mask.MOVE_SELF) for event in inotify.read()):
            break
    inotify.forget(watch)


class _Watches:
    """The watches of one inotify instance on one root."""

    def __init__(
        self, inotify: Inotify, root: ContentRoot, ingests: Ingests, callbacks: DiskCallbacks
    ) -> None:
        self._inotify = inotify
        self._root = root
        self._ingests = ingests
        self._callbacks = callbacks
        self._top = inotify.watch(root.path, _FILES | Mask.MOVE_SELF)
        self._ingests_top = -1
        self._algorithms: dict[int, str] = {}
        self._ids: dict[int, str] = {}

    async def follow(self) -> None:
        """Process events until the root directory is removed or moved."""
        self._watch_all()
        while True:
            await self._inotify.wait()
            await trio.sleep(BATCH_INTERVAL)
            if not self._handle(list(self._inotify.read())):
                return

    def _watch_all(self) -> None:
        # Watch each directory before listing it, so that no change is missed. Duplicates are harmless.
        self._ingests_top = self._watch_if_there(self._root.ingests, _DIRECTORY)
        for ingest_id in self._ingests.scan(self._root):
            self._watch_ingest(ingest_id)
        self._watch_if_there(self._root.blobs, _DIRECTORY)
        for algorithm in ALGORITHMS:
            self._watch_blobs(algorithm)
        self._callbacks.on_watching()

    def _watch_if_there(self, path: Path, mask: int) -> int:
        try:
            return self._inotify.watch(path, mask)
        except FileNotFoundError:
            return -1

    def _watch_blobs(self, algorithm: str) -> None:
        watch = self._watch_if_there(self._root.blobs / algorithm, _FILES)
        if watch >= 0:
            self._algorithms[watch] = algorithm

    def _watch_ingest(self, ingest_id: str) -> None:
        if len(self._ids) >= MAX_INGESTS:
            return
        try:
            watch = self._inotify.watch(self._root.ingests / ingest_id, _INGEST)
        except (FileNotFoundError, NotADirectoryError):
            return
        self._ids[watch] = ingest_id
        self._ingests.refresh(self._root, ingest_id)

    def _handle(self, events: list[FileEvent]) -> bool:
        changed: dict[str, None] = {}
        left: dict[str, None] = {}
        removed: dict[Digest, None] = {}
        for event in events:
            if Mask.QUEUE_OVERFLOW & event.mask:
                metrics.INOTIFY_OVERFLOWS.inc()
                self._watch_all()
            elif event.watch == self._top and event.mask & (Mask.IGNORED | Mask.MOVE_SELF):
                # The directory may have been replaced. An inotify watch follows the one that was moved.
                return False
            elif Mask.IGNORED & event.mask:
                self._ids.pop(event.watch, None)
                self._algorithms.pop(event.watch, None)
            elif event.watch in self._ids:
                ingest_id = self._ids[event.watch]
                changed[ingest_id] = None
                if event.name == INGEST_DATA and event.mask & Mask.CLOSE_WRITE:
                    left[ingest_id] = None
                elif event.name == INGEST_DATA:
                    left.pop(ingest_id, None)
            elif event.watch in self._algorithms:
                self._handle_blob(event, removed)
            else:
                self._handle_directory(event)
        self._callbacks.on_removal([digest for digest in removed if self._root.blob_size(digest) is None])
        for ingest_id in changed:
            self._ingests.refresh(self._root, ingest_id)
        for ingest_id in left:
            self._ingests.left(self._root, ingest_id)
        return True

    def _handle_blob(self, event: FileEvent, removed: dict[Digest, None]) -> None:
        digest = Digest.parse_or_none(f"{self._algorithms[event.watch]}:{event.name}")
        if digest is None:
            return
        if event.mask & _GONE:
            removed[digest] = None
        elif event.mask & Mask.MOVED_TO:
            self._callbacks.on_arrival(digest)
        else:
            self._callbacks.on_written_in_place(digest)

    def _handle_directory(self, event: FileEvent) -> None:
        is_gone = bool(event.mask & _GONE)
        if event.watch == self._ingests_top:
            if is_gone:
                self._ingests.end(self._root, event.name)
            else:
                self._watch_ingest(event.name)
        elif event.watch == self._top and event.name not in _DIRECTORIES:
            self._callbacks.on_file(event.name)
        elif not is_gone:
            # The first pull into a new store created blobs/, ingest/ or an algorithm's directory. Files may
            # have appeared in it before it was watched.
            self._watch_all()
            for digest in sorted(self._root.digests()):
                if event.name in ("blobs", digest.algorithm):
                    self._callbacks.on_written_in_place(digest)
