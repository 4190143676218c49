"""Puts blobs and tags into a layout: what the registry client pulls, node running or not.

Killed between any two steps it leaves an ingest that the next writer goes on with,
or a whole blob; never a blob that is not what its name says:

    ref, total, data      the ingest is there before its first byte
    data grows            in order; whoever resumes hashes again what is there
    hash, fsync(data)     verified and on disk before it has the name of a blob
    rename, fsync(dir)    all at once
    ref, total, ingest    removed; without `data` they mean nothing

Where `blobs/` is another disk, a copy takes the place of the rename.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.content import ContentMismatchError, ContentNotFoundError
from spegel_gossip.stores.inventory import digest_of_ref
from spegel_gossip.stores.layout.collection import DEFAULT_GRACE, Collected, collect
from spegel_gossip.stores.layout.directory import (
    HASH_STEP,
    LayoutDirectory,
    LockedError,
    T,
    in_thread,
    lock_directory,
    locked,
    patiently,
    remove_ingest,
)
from spegel_gossip.stores.layout.index import ImageIndex
from spegel_gossip.util.durable import sync_directory

_GROWING = 0o644
_SEALED = 0o444


class LayoutIngest:
    """A `content.Ingest` whose work is done in worker threads, one step at a time."""

    def __init__(self, file: IngestFile) -> None:
        self._file = file

    @property
    def offset(self) -> int:
        """Bytes that are here and hashed."""
        return self._file.offset

    @property
    def total(self) -> int:
        """The full size in bytes; 0 if unknown."""
        return self._file.total

    async def write(self, data: bytes | memoryview) -> None:
        """Append bytes."""
        await in_thread(partial(self._file.write, data))

    async def commit(self) -> None:
        """Verify, sync, and make it a held blob."""
        await in_thread(self._file.commit)

    async def abort(self) -> None:
        """Give it up, and its bytes."""
        await in_thread(self._file.abort)

    async def keep(self) -> None:
        """Stop here, to be resumed."""
        await in_thread(self._file.keep)


class LayoutWriter:
    """A `content.ContentWriter` into one image layout. Any number of them, in any process, get along."""

    def __init__(self, root: Path, clock: Callable[[], float]) -> None:
        """Take where it is; nothing is touched before `create`.

        Args:
            root: the layout's directory
            clock: unix seconds
        """
        self._layout = LayoutDirectory(root)
        self._clock = clock

    async def create(self) -> None:
        """Make the layout if it is not there yet.

        Raises:
            ContentStoreUnavailableError: the directory holds something else, or cannot be written.
        """
        await self._do(self._layout.create)

    async def open_ingest(self, ref: str, digest: Digest, total: int) -> LayoutIngest | None:
        """Begin to put a blob in, or resume; None if it is held."""
        if digest_of_ref(ref) != digest:
            raise ValueError(f"the ref {ref!r} does not end with {digest}")
        file = await self._do(partial(open_ingest_file, self._layout, ref, digest, total))
        if file is None:
            return None
        try:
            # A step at a time, so that Ctrl-C need not wait for gigabytes to be hashed.
            while not await in_thread(file.rehash):
                pass
        except BaseException:
            file.keep()
            raise
        return LayoutIngest(file)

    async def tag(self, name: TagName, target: Descriptor) -> None:
        """Let a tag name a held manifest or index."""
        if not await self._do(partial(self._layout.touch_held, target.digest)):
            raise ContentNotFoundError(target.digest)
        await self._change(lambda index: index.with_tag(name, target, self._clock()))

    async def untag(self, name: TagName) -> None:
        """Forget a tag."""
        await self._change(lambda index: index.without_tag(name))

    async def gc(self, *, grace: float = DEFAULT_GRACE) -> Collected:
        """Remove the blobs that no entry of the index reaches, and the ingests that were left behind.

        Args:
            grace: seconds for which content is safe that was put in or asked for since, but
                not tagged yet

        Raises:
            ContentStoreUnavailableError: the layout cannot be read or written; nothing is half done.
        """
        return await self._do(partial(collect, self._layout, before=self._clock() - grace))

    async def _do(self, work: Callable[[], T]) -> T:
        return await patiently(work, self._layout.path)

    async def _change(self, change: Callable[[ImageIndex], ImageIndex]) -> None:
        def work() -> None:
            with locked(self._layout.path):
                self._layout.change_index(change)

        await self._do(work)


class IngestFile:
    """An ingest that belongs to this object until it ends; holds the ingest's lock.

    Everything here blocks. A killed holder's lock ends with it. `rehash` must have returned True before the
    first `write` or `commit`.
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
        """Take in a part of what an earlier writer left; return whether that was all."""
        there = os.fstat(self._data).st_size
        if self.total and there > self.total:
            os.ftruncate(self._data, 0)
            there = 0
        data = os.pread(self._data, min(HASH_STEP, there - self.offset), self.offset)
        self._hasher.update(data)
        self.offset += len(data)
        return self.offset >= there

    def write(self, data: bytes | memoryview) -> None:
        """Append bytes.

        Raises:
            ContentMismatchError: they are too many; the ingest was aborted.
            OSError: the disk failed or is full; what fitted is kept.
        """
        self._check_open()
        left = memoryview(data).cast("B")
        if self.total and self.offset + len(left) > self.total:
            self.abort()
            raise ContentMismatchError(self.digest, f"there are more than the {self.total} announced")
        while left:
            try:
                count = os.pwrite(self._data, left, self.offset)
            except OSError as exc:
                exc.filename = os.fspath(self._path)
                raise
            self._hasher.update(left[:count])
            self.offset += count
            left = left[count:]

    def commit(self) -> None:
        """Verify, sync and rename.

        Raises:
            ContentMismatchError: it is not the blob it should be; the ingest was aborted.
            OSError: the disk failed; the ingest has ended.
        """
        self._check_open()
        try:
            self._verify()
            with suppress(PermissionError):
                # A share may not allow it: then whoever reads the blob hashes it again.
                os.fchmod(self._data, _SEALED)
            # It is young from now on, however long ago its last byte came.
            os.utime(self._data)
            os.fsync(self._data)
            # Closed under its old name: a file closed in blobs/ is one that somebody wrote there.
            self._close_data()
        except BaseException:
            # After a failed fsync nobody knows what is on disk: begin again.
            self.abort()
            raise
        try:
            self._hand_over()
        except BaseException:
            # Another disk may be full; what is here is whole.
            self.keep()
            raise
        self._end()

    def _hand_over(self) -> None:
        blob = Path(self._layout.content.blob_path(self.digest))
        try:
            (self._path / "data").replace(blob)
        except OSError as exc:
            if exc.errno != errno.EXDEV:
                raise
            _copy(self._path / "data", blob)
        sync_directory(blob.parent)

    def abort(self) -> None:
        """Remove the ingest with its bytes."""
        self._end()

    def keep(self) -> None:
        """Leave it to whoever comes next."""
        if self._is_open:
            self._is_open = False
            self._close_data()
            os.close(self._lock)

    def _verify(self) -> None:
        if self.total and self.offset != self.total:
            raise ContentMismatchError(self.digest, f"there are {self.offset} of {self.total}")
        if self._hasher.hexdigest() != self.digest.hex:
            raise ContentMismatchError(
                self.digest, f"their hash is {self.digest.algorithm}:{self._hasher.hexdigest()}"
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
            raise ValueError("the ingest has ended")


def open_ingest_file(layout: LayoutDirectory, ref: str, digest: Digest, total: int) -> IngestFile | None:
    """Open an ingest, or resume it; None if the blob is held.

    Raises:
        LockedError: somebody else has it; try again.
        OSError: the disk failed.
    """
    path = layout.ingest_path(digest)
    if not path.exists() and layout.touch_held(digest, total):
        return None
    path.parent.mkdir(exist_ok=True)
    if layout.content.blobs.is_symlink():
        layout.check_blobs()
    Path(layout.content.blob_path(digest)).parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError):
        # Not `exist_ok`: that looks again, and its last holder may have removed it by then.
        path.mkdir()
    try:
        lock = lock_directory(path)
    except FileNotFoundError as exc:
        # Its last holder has just removed it.
        raise LockedError from exc
    try:
        # Looked at again under the lock: its last writer has probably just committed it.
        if layout.touch_held(digest, total):
            remove_ingest(path)
            os.close(lock)
            return None
        total = total or layout.content.ingest_total(path.name)
        if total:
            _put(path / "total", str(total))
        _put(path / "ref", ref)
        with suppress(FileNotFoundError, PermissionError):
            # Its last writer may have been killed between sealing and renaming it.
            (path / "data").chmod(_GROWING)
        data = os.open(path / "data", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _GROWING)
    except BaseException:
        os.close(lock)
        raise
    return IngestFile(layout, digest, total, lock, data)


def _copy(data: Path, blob: Path) -> None:
    """Write a blob in its place. It is sealed at the end, and until then nobody believes in it."""
    blob.unlink(missing_ok=True)
    try:
        shutil.copyfile(data, blob)
        with blob.open("rb") as file:
            os.fsync(file.fileno())
    except BaseException:
        blob.unlink(missing_ok=True)
        raise
    with suppress(PermissionError):
        blob.chmod(_SEALED)


def _put(path: Path, text: str) -> None:
    # Written before anybody believes in it: a `ref` counts once it ends with a digest.
    if not path.exists() or path.read_text() != text:
        path.write_text(text)
