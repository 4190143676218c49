"""Tracks ingests: the on-disk files of blobs that are being downloaded."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import structlog

from spegel_gossip.interfaces.content import ContentNotFoundError, ContentStoreUnavailableError, PartialStatus
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.content_root import ContentRoot, OpenFile
from spegel_gossip.stores.inventory import IngestRecord, Inventory, digest_of_ref
from spegel_gossip.util.paths import exists

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class IngestDirectory:
    """The state of one download in progress, which has its own directory under `ingest/`."""

    id: str
    digest: Digest
    total: int = 0
    offset: int = 0
    has_data: bool = False
    """Whether the download's data file has appeared. The file disappears again when the download ends."""


class IngestObserver(Protocol):
    """Receives notifications when a blob download starts or ends on disk."""

    def on_data_created(self, root: ContentRoot, ingest: IngestDirectory) -> None:
        """React to a new download, whose data file now exists but may still be empty."""

    def on_data_removed(self, ingest: IngestDirectory, *, is_committed: bool) -> None:
        """React to the end of a download. `is_committed` is False if the data was discarded.

        Called exactly once after each `on_data_created`.
        """


class Ingests:
    """A store's open ingests (downloads in progress), indexed by id and by digest.

    When a download finishes, containerd takes some milliseconds to list the new blob. The blob must not
    appear to be missing during that gap, so it is reported as in progress until `finish_commit` is called.
    """

    def __init__(
        self,
        prefix: str,
        inventory: Inventory,
        on_commit: Callable[[Digest], None],
        observer: IngestObserver | None = None,
    ) -> None:
        """Track the downloads whose name (ingest ref) starts with `prefix`: `<namespace>/` for containerd.

        `on_commit` is called with the digest when a download may have produced a new blob.
        """
        self._prefix = prefix
        self._inventory = inventory
        self._on_commit = on_commit
        self._observer = observer
        self._ingests: dict[str, IngestDirectory] = {}
        self._by_digest: dict[Digest, dict[str, IngestDirectory]] = {}
        """The downloads indexed by digest and then by id, so that a lookup need not scan all of them."""

        self._ignored: dict[str, None] = {}
        """The ids of downloads that belong to another containerd namespace, or whose digest is unknown."""

        self._committing: dict[Digest, PartialStatus] = {}

    def find(self, digest: Digest) -> IngestDirectory | None:
        """Return the download of `digest` with the most bytes written, or None if none has a data file."""
        candidates = [ingest for ingest in self._by_digest.get(digest, {}).values() if ingest.has_data]
        return max(candidates, key=lambda ingest: (ingest.offset, ingest.id), default=None)

    def open(self, root: ContentRoot, digest: Digest) -> GrowingFile:
        """Open a blob that is still being downloaded or committed, for reading.

        Raises:
            ContentNotFoundError: the blob is not being downloaded.
            ContentStoreUnavailableError: the disk failed.
        """
        try:
            known = self._inventory.partials.get(digest)
            if known is None or known.total == 0:
                # The ingest may be too new for the watcher, or its total may not have been written yet. Check
                # the disk, so that a peer directed here does not get a false miss.
                self._refresh_blob(root, digest)
            try:
                return self._open_known(root, digest)
            except FileNotFoundError:
                # The ingest was committed or aborted after the last scan.
                self._refresh_blob(root, digest)
                return self._open_known(root, digest)
        except FileNotFoundError as exc:
            raise ContentNotFoundError(digest) from exc
        except OSError as exc:
            raise ContentStoreUnavailableError(
                f"cannot open the partially downloaded blob {digest}: {exc}"
            ) from exc

    def _open_known(self, root: ContentRoot, digest: Digest) -> GrowingFile:
        ingest = self.find(digest)
        if ingest is not None:
            return GrowingFile(root.ingest_data(ingest.id), ingest.total)
        if digest in self._inventory.partials:
            return GrowingFile(root.blob_path(digest))
        raise ContentNotFoundError(digest)

    def refresh(self, root: ContentRoot, ingest_id: str) -> int:
        """Reread one download's progress from disk, ignoring read errors. Return the bytes that it added."""
        known = self._ingests.get(ingest_id)
        offset = known.offset if known else 0
        try:
            self._read_from_disk(root, ingest_id)
        except OSError as exc:
            # One unreadable ingest must not hide the others.
            log.debug("cannot read the progress of a containerd download", ingest=ingest_id, reason=str(exc))
        return known.offset - offset if known else 0

    def _read_from_disk(self, root: ContentRoot, ingest_id: str) -> None:
        ingest = self._ingests.get(ingest_id) or self._track(root, ingest_id)
        if ingest is None:
            return
        if ingest.total == 0:
            # The total is written after the ref, so the first scan may miss it.
            ingest.total = root.ingest_total(ingest_id)
        try:
            ingest.offset = root.ingest_progress(ingest_id)
            if not ingest.has_data and self._observer is not None:
                self._observer.on_data_created(root, ingest)
            ingest.has_data = True
        except FileNotFoundError, NotADirectoryError:
            if ingest.has_data:
                self.end(root, ingest_id)
                return
        self._publish(ingest.digest)

    def on_writer_closed(self, root: ContentRoot, ingest_id: str) -> None:
        """Report a download as interrupted if its data file was closed before all bytes were written."""
        self.refresh(root, ingest_id)
        ingest = self._ingests.get(ingest_id)
        if ingest is not None and ingest.offset < ingest.total and ingest is self.find(ingest.digest):
            self._inventory.abandon_partial(ingest.digest)

    def end(self, root: ContentRoot, ingest_id: str) -> None:
        """Stop tracking a download whose files are gone, and call `on_commit` if it produced a new blob."""
        self._ignored.pop(ingest_id, None)
        ingest = self._ingests.pop(ingest_id, None)
        if ingest is None:
            return
        self._by_digest[ingest.digest].pop(ingest_id)
        if not self._by_digest[ingest.digest]:
            del self._by_digest[ingest.digest]
        size = root.blob_size(ingest.digest)
        if ingest.has_data and self._observer is not None:
            self._observer.on_data_removed(ingest, is_committed=size is not None)
        if size is not None:
            self._begin_commit(ingest.digest, PartialStatus(size, size))
        self._publish(ingest.digest)

    def _begin_commit(self, digest: Digest, status: PartialStatus) -> None:
        if digest not in self._inventory.blobs:
            self._committing[digest] = status
            self._on_commit(digest)

    def finish_commit(self, digest: Digest) -> None:
        """Stop reporting a finished download, once the store lists its blob or gives up waiting for it."""
        if self._committing.pop(digest, None) is not None:
            self._publish(digest)

    def scan(self, root: ContentRoot) -> list[str]:
        """Reread the progress of all downloads from disk, and return the ids of their directories."""
        present = root.ingest_ids()
        on_disk = frozenset(present)
        for ingest_id in [known for known in (*self._ingests, *self._ignored) if known not in on_disk]:
            self.end(root, ingest_id)
        for ingest_id in present:
            self.refresh(root, ingest_id)
        return present

    def _refresh_blob(self, root: ContentRoot, digest: Digest) -> None:
        """Reread from disk the state of the downloads of `digest`, and of any new downloads."""
        present = dict.fromkeys(root.ingest_ids())
        for ingest_id in list(self._by_digest.get(digest, ())):
            if ingest_id not in present:
                self.end(root, ingest_id)
        known = self._by_digest.get(digest, {})
        for ingest_id in present:
            is_new = ingest_id not in self._ingests and ingest_id not in self._ignored
            if is_new or ingest_id in known:
                self.refresh(root, ingest_id)

    def _track(self, root: ContentRoot, ingest_id: str) -> IngestDirectory | None:
        """Start tracking a new download, unless it is in another namespace or its digest is unknown."""
        if ingest_id in self._ignored:
            return None
        ref = root.ingest_ref(ingest_id)
        if ref.startswith(self._prefix) and (digest := digest_of_ref(ref)) is not None:
            ingest = self._ingests[ingest_id] = IngestDirectory(ingest_id, digest)
            self._by_digest.setdefault(digest, {})[ingest_id] = ingest
            return ingest
        if ref and exists(Path(root.ingest_data(ingest_id))):
            # The data file is created last, so the ref is final.
            self._ignored[ingest_id] = None
        return None

    def replace_all(self, records: list[IngestRecord]) -> None:
        """Replace the tracked downloads with those from containerd's API. Used if the disk is unreadable.

        The API does not say how a download ended, so any download that is gone may have been committed.
        """
        found = {
            record.ref: IngestDirectory(record.ref, digest, record.total, record.offset, has_data=True)
            for record in records
            if (digest := digest_of_ref(record.ref)) is not None
        }
        earlier, self._ingests, self._by_digest = self._by_digest, found, {}
        for ingest in found.values():
            self._by_digest.setdefault(ingest.digest, {})[ingest.id] = ingest
        for digest in earlier | self._by_digest:
            if digest in self._by_digest:
                self._committing.pop(digest, None)
            elif (status := self._inventory.partials.get(digest)) is not None:
                self._begin_commit(digest, status)
            self._publish(digest)

    def clear(self) -> None:
        """Forget all tracked downloads, because the content directory is no longer watched."""
        changed = [*(ingest.digest for ingest in self._ingests.values()), *self._committing]
        for ingest in self._ingests.values():
            if ingest.has_data and self._observer is not None:
                # The outcome is unknown. Report a commit, so that the data is not flagged as corrupt.
                self._observer.on_data_removed(ingest, is_committed=True)
        self._ingests.clear()
        self._by_digest.clear()
        self._ignored.clear()
        self._committing.clear()
        for digest in dict.fromkeys(changed):
            self._publish(digest)

    def _publish(self, digest: Digest) -> None:
        committing = self._committing.get(digest)
        ingest = self.find(digest)
        if committing is not None:
            self._inventory.set_partial(digest, committing)
        elif ingest is not None:
            self._inventory.set_partial(digest, PartialStatus(ingest.offset, ingest.total))
        else:
            self._inventory.set_partial(digest, None)


class GrowingFile(OpenFile):
    """The open data file of a download. It stays readable when a commit renames it or an abort unlinks it."""

    def __init__(self, path: str | Path, total: int | None = None) -> None:
        """Open the file of a blob of `total` bytes. Without `total`, the file is complete."""
        super().__init__(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        size = os.fstat(self._descriptor).st_size
        self.status = PartialStatus(size, size if total is None else total)
