"""Writes blobs and tags into an OCI image layout, whether or not a node is serving it.

An unfinished blob is kept in its own directory, called an ingest. A crash at any step leaves either a
resumable ingest or a complete blob, never a corrupt one:

1. Create the ingest, with the files `ref` (its name), `total` (the blob's size) and an empty `data`.
2. Append to `data`. A resuming writer first rehashes what is there.
3. Verify the digest and fsync `data`.
4. Rename it into `blobs/` and fsync the directory. Across file systems, copy it instead.
5. Remove the rest of the ingest, which has no meaning without `data`.
"""

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from spegel_gossip.interfaces.content import ContentMismatchError, ContentNotFoundError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.inventory import digest_of_ref
from spegel_gossip.stores.layout.collection import DEFAULT_GRACE, CollectionResult, collect
from spegel_gossip.stores.layout.directory import (
    HASH_CHUNK_BYTES,
    LayoutDirectory,
    LockedError,
    in_thread,
    lock_directory,
    locked,
    remove_ingest,
    retry_while_locked,
)
from spegel_gossip.util.durable import sync_directory
from spegel_gossip.util.paths import exists, is_symlink

_WRITABLE = 0o644
_READ_ONLY = 0o444


class LayoutIngest:
    """An `Ingest` that runs each operation of an `IngestFile` in a worker thread."""

    def __init__(self, file: IngestFile) -> None:
        self._file = file

    @property
    def offset(self) -> int:
        return self._file.offset

    @property
    def total(self) -> int:
        return self._file.total

    async def write(self, data: bytes | memoryview) -> None:
        await in_thread(partial(self._file.write, data))

    async def commit(self) -> None:
        await in_thread(self._file.commit)

    async def abort(self) -> None:
        await in_thread(self._file.abort)

    async def keep(self) -> None:
        await in_thread(self._file.keep)


class LayoutWriter:
    """A `ContentWriter` for an image layout. Concurrent writers are safe, also across processes."""

    def __init__(self, root: Path, clock: Callable[[], float]) -> None:
        """Create a writer without touching the disk. `clock` returns the current Unix time."""
        self._layout = LayoutDirectory(root)
        self._clock = clock

    async def create(self) -> None:
        """Create the image layout if it does not exist yet.

        Raises:
            ContentStoreUnavailableError: the directory contains other files, or is not writable.
        """
        await self._run(self._layout.create)

    async def open_ingest(self, ref: str, digest: Digest, total: int) -> LayoutIngest | None:
        if digest_of_ref(ref) != digest:
            raise ValueError(f"the ingest name {ref!r} does not end with the blob's digest {digest}")
        file = await self._run(partial(open_ingest_file, self._layout, ref, digest, total))
        if file is None:
            return None
        try:
            # Hash one chunk at a time, so that Ctrl-C need not wait for gigabytes to be hashed.
            while not await in_thread(file.rehash):
                pass
        except BaseException:
            file.keep()
            raise
        return LayoutIngest(file)

    async def tag(self, name: TagName, target: Descriptor) -> None:
        if not await self._run(partial(self._layout.touch_if_valid, target.digest)):
            raise ContentNotFoundError(target.digest)

        def update_index() -> None:
            with locked(self._layout.path):
                self._layout.change_index(lambda index: index.with_tag(name, target, self._clock()))

        await self._run(update_index)

    async def gc(self, *, grace: float = DEFAULT_GRACE) -> CollectionResult:
        """Delete unreferenced blobs and abandoned downloads that are older than `grace` seconds.

        Raises:
            ContentStoreUnavailableError: the layout cannot be read or written.
        """
        return await self._run(partial(collect, self._layout, before=self._clock() - grace))

    async def _run[T](self, work: Callable[[], T]) -> T:
        return await retry_while_locked(work, self._layout.path)


class IngestFile:
    """The data file and lock of a blob that is being written. The lock is released if the process dies.

    All methods block. Call `rehash` until it returns True before the first `write` or `commit`.
    """

    def __init__(self, layout: LayoutDirectory, digest: Digest, total: int, lock: int, data: int) -> None:
        self.digest = digest
        self.total = total
        self.offset = 0
        self._layout = layout
        self._path = layout.ingest_path(digest)
        self._lock = lock
        self._data = data
        self._hasher = digest.hasher()
        self._is_open = True

    def rehash(self) -> bool:
        """Hash the next chunk of the data left by an interrupted download. Return True when none remains."""
        file_size = os.fstat(self._data).st_size
        if self.total and file_size > self.total:
            os.ftruncate(self._data, 0)
            file_size = 0
        data = os.pread(self._data, min(HASH_CHUNK_BYTES, file_size - self.offset), self.offset)
        self._hasher.update(data)
        self.offset += len(data)
        return self.offset >= file_size

    def write(self, data: bytes | memoryview) -> None:
        """Append bytes to the blob's file, and update the running hash.

        Raises:
            ContentMismatchError: the data exceeds the expected size. The ingest is aborted.
            OSError: the disk failed or is full. Bytes already written are kept.
        """
        self._check_open()
        remaining = memoryview(data).cast("B")
        if self.total and self.offset + len(remaining) > self.total:
            self.abort()
            raise ContentMismatchError(
                self.digest, f"the download is larger than the blob's expected size of {self.total} bytes"
            )
        while remaining:
            try:
                count = os.pwrite(self._data, remaining, self.offset)
            except OSError as exc:
                exc.filename = os.fspath(self._path)
                raise
            self._hasher.update(remaining[:count])
            self.offset += count
            remaining = remaining[count:]

    def commit(self) -> None:
        """Verify the blob's size and digest, sync its file and move the file into `blobs/`.

        Raises:
            ContentMismatchError: the size or digest is wrong. The ingest is aborted.
            OSError: a disk operation failed. The ingest is closed.
        """
        self._check_open()
        try:
            self._verify()
            with suppress(PermissionError):
                # A network share may forbid chmod. Readers then verify the blob again.
                os.fchmod(self._data, _READ_ONLY)
            # Start the `gc` grace period now.
            os.utime(self._data)
            os.fsync(self._data)
            # Close before renaming: a close event in blobs/ would look like another program's write.
            self._close_data()
        except BaseException:
            # After a failed fsync the data on disk is unknown, so discard it.
            self.abort()
            raise
        try:
            self._move_into_place()
        except BaseException:
            # The target disk may be full. The ingest itself is intact.
            self.keep()
            raise
        self._end()

    def _move_into_place(self) -> None:
        blob = Path(self._layout.content.blob_path(self.digest))
        try:
            (self._path / "data").replace(blob)
        except OSError as exc:
            if exc.errno != errno.EXDEV:
                raise
            _copy(self._path / "data", blob)
        sync_directory(blob.parent)

    def abort(self) -> None:
        self._end()

    def keep(self) -> None:
        """Close and unlock the partial file, leaving it on disk so that a later download can resume."""
        if self._is_open:
            self._is_open = False
            self._close_data()
            os.close(self._lock)

    def _verify(self) -> None:
        if self.total and self.offset != self.total:
            raise ContentMismatchError(
                self.digest, f"the download ended after {self.offset} of {self.total} bytes"
            )
        if self._hasher.hexdigest() != self.digest.hex:
            raise ContentMismatchError(
                self.digest,
                "the downloaded blob is corrupt (its actual digest is "
                f"{self.digest.algorithm}:{self._hasher.hexdigest()})",
            )

    def _end(self) -> None:
        if self._is_open:
            with suppress(OSError):
                remove_ingest(self._path)
            self.keep()

    def _close_data(self) -> None:
        descriptor, self._data = self._data, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _check_open(self) -> None:
        if not self._is_open:
            raise ValueError("cannot write to or commit a blob whose writer is already closed")


def open_ingest_file(layout: LayoutDirectory, ref: str, digest: Digest, total: int) -> IngestFile | None:
    """Create or reopen the file that a blob is downloaded to. Return None if the blob is already stored.

    Raises:
        LockedError: another writer has the ingest. Retry.
        OSError: a disk operation failed.
    """
    path = layout.ingest_path(digest)
    if not exists(path) and layout.touch_if_valid(digest, total):
        return None
    path.parent.mkdir(exist_ok=True)
    if is_symlink(layout.content.blobs):
        layout.check_blobs()
    Path(layout.content.blob_path(digest)).parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError):
        # `exist_ok` would check the path again, and fail if the previous writer has just removed it.
        path.mkdir()
    try:
        lock = lock_directory(path)
    except FileNotFoundError as exc:
        # The previous writer has just removed the directory.
        raise LockedError from exc
    try:
        # Check again under the lock: the previous writer may have just committed the blob.
        if layout.touch_if_valid(digest, total):
            remove_ingest(path)
            os.close(lock)
            return None
        total = total or layout.content.ingest_total(path.name)
        if total:
            _write_if_changed(path / "total", str(total))
        _write_if_changed(path / "ref", ref)
        with suppress(FileNotFoundError, PermissionError):
            # The previous writer may have been killed after making the file read-only.
            (path / "data").chmod(_WRITABLE)
        data = os.open(path / "data", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _WRITABLE)
    except BaseException:
        os.close(lock)
        raise
    return IngestFile(layout, digest, total, lock, data)


def _copy(data: Path, blob: Path) -> None:
    """Copy a blob from another file system into `blobs/`, then make it read-only to mark it verified."""
    blob.unlink(missing_ok=True)
    try:
        shutil.copyfile(data, blob)
        with blob.open("rb") as file:
            os.fsync(file.fileno())
    except BaseException:
        blob.unlink(missing_ok=True)
        raise
    with suppress(PermissionError):
        blob.chmod(_READ_ONLY)


def _write_if_changed(path: Path, text: str) -> None:
    # This need not be atomic: a `ref` is ignored until it ends with a full digest.
    if not exists(path) or path.read_text() != text:
        path.write_text(text)
