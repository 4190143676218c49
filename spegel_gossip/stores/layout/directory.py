"""Creates, validates and locks an image layout, and updates its index atomically.

    oci-layout                    the marker file required by image-spec
    index.json                    tags
    blobs/<algorithm>/<hex>       committed blobs, made read-only once verified
    ingest/<id>/{data,ref,total}  blobs being downloaded

A process locks the directory that it changes with flock(2). That needs no lock file, which could never be
removed safely, and the lock is released even after kill -9. The synchronous functions here block, so call
them in worker threads.
"""

import fcntl
import json
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.content_root import ALGORITHMS, ContentRoot
from spegel_gossip.stores.inventory import ImageRecord
from spegel_gossip.stores.layout.index import MAX_INDEX_BYTES, ImageIndex, InvalidIndexError, NamedEntry
from spegel_gossip.util.durable import replace_file, sync_directory
from spegel_gossip.util.paths import exists, is_dir, is_file
from spegel_gossip.util.resources import run_in_thread

LOCK_POLL_INTERVAL = 0.02
"""Seconds between attempts to take a directory lock. Polling is used because flock cannot be cancelled."""

LAYOUT_VERSION = "1.0.0"
INDEX_NAME = "index.json"

HASH_CHUNK_BYTES = 4 * 1024 * 1024
"""The number of bytes to read at a time when hashing a file."""

MAX_INDEX_ATTEMPTS = 10
"""Maximum number of attempts to update `index.json` while other programs keep changing the file."""

type Signature = tuple[int, int, int]
"""A file's inode number, size and modification time."""

INGEST_FILES = ("data", "ref", "total")

_MARKER_FILE = "oci-layout"
_WRITE_BITS = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


class LayoutDirectory:
    """File operations on an OCI image layout. Nothing is cached, because other processes may write to it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.content = ContentRoot(path)

    def ingest_path(self, digest: Digest) -> Path:
        """Return the directory that holds a blob's data while the blob is being downloaded."""
        return self.content.ingests / f"{digest.algorithm}-{digest.hex}"

    def create(self) -> None:
        """Create a layout in a missing or empty directory, or complete a partial one.

        Raises:
            LockedError: another process holds the lock. Retry.
            ContentStoreUnavailableError: the directory holds other files or is not writable.
        """
        if is_file(self.path):
            raise ContentStoreUnavailableError(
                f"the image layout path {self.path} is a file", remedy="specify a directory"
            )
        try:
            self.path.mkdir(exist_ok=True)
            with locked(self.path):
                self._create()
        except FileNotFoundError as exc:
            raise ContentStoreUnavailableError(
                f"cannot create an image layout at {self.path}", remedy=f"create {self.path.parent} first"
            ) from exc
        except OSError as exc:
            raise ContentStoreUnavailableError(
                f"cannot create an image layout at {self.path} ({exc.strerror or exc})",
                remedy="use another directory",
            ) from exc

    def _create(self) -> None:
        if not exists(self.path / _MARKER_FILE):
            # containerd's content store also has blobs/ and ingest/, and `gc` would empty it.
            others = [name for name in _contents(self.path) if not name.startswith(_MARKER_FILE)]
            if is_dir(self.content.blobs) and not _contents(self.content.blobs):
                # An empty blobs/ is a mount or link to another disk.
                others.remove(self.content.blobs.name)
            if others:
                raise ContentStoreUnavailableError(
                    f"{self.path} contains {others[0]!r} and is not an image layout",
                    remedy="use an empty directory",
                )
            self._replace(_MARKER_FILE, json.dumps({"imageLayoutVersion": LAYOUT_VERSION}).encode() + b"\n")
        self.check()
        # The index is written last, so a layout that has one is complete. It may also be read-only.
        if not exists(self.path / INDEX_NAME):
            for algorithm in ALGORITHMS:
                (self.content.blobs / algorithm).mkdir(parents=True, exist_ok=True)
            self.content.ingests.mkdir(exist_ok=True)
            self._replace(INDEX_NAME, ImageIndex.empty().encode())

    def check(self) -> None:
        """Raise `ContentStoreUnavailableError` unless this is a layout of a supported version."""
        try:
            version = json.loads((self.path / _MARKER_FILE).read_bytes())["imageLayoutVersion"]
        except (OSError, ValueError, KeyError, TypeError, RecursionError) as exc:
            raise ContentStoreUnavailableError(
                f"{self.path} is not an image layout", remedy=f"{_MARKER_FILE} cannot be read ({exc})"
            ) from exc
        if version != LAYOUT_VERSION:
            raise ContentStoreUnavailableError(
                f"{self.path} has image layout version {version!r}: only {LAYOUT_VERSION} is supported"
            )

    def check_blobs(self) -> None:
        """Raise `ContentStoreUnavailableError` if `blobs/` is missing, as after an unmount."""
        if not is_dir(self.content.blobs):
            raise ContentStoreUnavailableError(
                f"the blob directory {self.content.blobs} does not exist", remedy="create or mount it"
            )

    def read_index(self) -> ImageIndex:
        """Read and parse `index.json`.

        Raises:
            ContentStoreUnavailableError: the file is missing or invalid.
        """
        path = self.path / INDEX_NAME
        try:
            with path.open("rb") as file:
                return ImageIndex.parse(file.read(MAX_INDEX_BYTES + 1))
        except (OSError, InvalidIndexError) as exc:
            reason = getattr(exc, "strerror", None) or exc
            raise ContentStoreUnavailableError(
                f"{path} cannot be read ({reason})", remedy=f"is {self.path} an OCI image layout?"
            ) from exc

    def change_index(self, change: Callable[[ImageIndex], ImageIndex]) -> None:
        """Update the index atomically. The caller must hold the layout's lock.

        skopeo and Podman write the index without locking. The file is therefore checked again just before the
        rename, and the change is reapplied if it differs. Two races remain: a write between that check and
        the rename, and a program that reads before the rename and writes after it.

        Raises:
            ContentStoreUnavailableError: `index.json` cannot be read.
            OSError: the write failed. The old index is intact.
        """
        for _ in range(MAX_INDEX_ATTEMPTS):
            seen = self.index_signature()
            content = change(self.read_index()).encode()
            if self._replace(INDEX_NAME, content, is_due=partial(self._is_index_unchanged, seen)):
                return
        # Do not let a busy writer starve this update.
        self._replace(INDEX_NAME, change(self.read_index()).encode())

    def index_signature(self) -> Signature | None:
        """Return a value that changes whenever `index.json` does, or None if the file is missing."""
        return _signature(self.path / INDEX_NAME)

    def blob_signature(self, digest: Digest) -> Signature | None:
        """Return a value that changes whenever a blob's file does, or None if the file is missing."""
        return _signature(self.content.blob_path(digest))

    def records(self, index: ImageIndex) -> list[ImageRecord]:
        """Return the tagged images of an index."""
        return [
            ImageRecord(str(tag), entry.target, self.recorded_at(entry))
            for entry in index.entries
            if (tag := entry.tag) is not None
        ]

    def recorded_at(self, entry: NamedEntry) -> float:
        """Return the time at which an `index.json` entry was tagged, as a Unix timestamp."""
        if entry.updated_at is not None:
            return entry.updated_at
        # Other programs record no time. The manifest's mtime is a lower bound.
        with suppress(OSError):
            return Path(self.content.blob_path(entry.target.digest)).stat().st_mtime
        return 0.0

    def read_only_size(self, digest: Digest) -> int | None:
        """Return a blob's size if its file is read-only, which marks it as verified, or else None."""
        try:
            status = Path(self.content.blob_path(digest)).stat()
        except FileNotFoundError, NotADirectoryError:
            return None
        return None if status.st_mode & _WRITE_BITS else status.st_size

    def verified_size(self, digest: Digest) -> int | None:
        """Hash a blob and return its size, or None if it is missing or corrupt.

        A valid file is made read-only, so that it is not hashed again. A corrupt one is made writable.
        """
        hasher = digest.hasher()
        try:
            with Path(self.content.blob_path(digest)).open("rb", buffering=0) as file:
                while data := file.read(HASH_CHUNK_BYTES):
                    hasher.update(data)
                status = os.fstat(file.fileno())
                is_valid = hasher.hexdigest() == digest.hex and file.tell() == status.st_size
                mode = stat.S_IMODE(status.st_mode)
                # chmod fails on another user's layout, which is still usable.
                with suppress(OSError):
                    os.fchmod(file.fileno(), mode & ~_WRITE_BITS if is_valid else mode | stat.S_IWUSR)
                return status.st_size if is_valid else None
        except FileNotFoundError, NotADirectoryError:
            return None

    def valid_size(self, digest: Digest, total: int = 0) -> int | None:
        """Return a stored blob's size, or None if the blob is missing or corrupt.

        Verified files are made read-only, so a read-only file is normally not hashed again. However, an
        interrupted copy of a layout can leave it truncated. It is therefore hashed if its size differs from
        the expected size, `total` (0 if unknown).
        """
        read_only = self.read_only_size(digest)
        is_trusted = read_only is not None and total in {0, read_only}
        return read_only if is_trusted else self.verified_size(digest)

    def touch_if_valid(self, digest: Digest, total: int = 0) -> bool:
        """Return whether a blob is stored and valid. If so, update its mtime to defer garbage collection.

        `total` is the expected size, or 0 if unknown.

        Raises:
            LockedError: the layout is being changed. Retry.
            OSError: a disk operation failed.
        """
        if self.valid_size(digest, total) is None:
            return False
        # The lock ensures that `gc` has not already chosen to delete the blob.
        with locked(self.path, is_shared=True):
            try:
                os.utime(self.content.blob_path(digest))
            except FileNotFoundError:
                return False
        return True

    def _is_index_unchanged(self, seen: Signature | None) -> bool:
        return self.index_signature() == seen

    def _replace(self, name: str, content: bytes, *, is_due: Callable[[], bool] = lambda: True) -> bool:
        has_replaced = replace_file(self.path / name, content, mode=0o666, is_due=is_due)
        sync_directory(self.path)
        return has_replaced


def _contents(path: Path) -> list[str]:
    """List a directory, ignoring file system artefacts such as `lost+found` and `.snapshot`."""
    names = sorted(child.name for child in path.iterdir())
    return [name for name in names if name != "lost+found" and not name.startswith(".")]


def _signature(path: str | Path) -> Signature | None:
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


class LockedError(Exception):
    """Another task or process holds the directory's lock, so the operation must be retried."""


def lock_directory(path: Path, *, is_shared: bool = False) -> int:
    """Lock a directory without waiting. Closing the returned descriptor releases the lock.

    Raises:
        LockedError: the lock is held elsewhere, or the directory was just removed.
        OSError: the directory cannot be opened.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        # The previous holder may have removed the directory, which makes the lock worthless.
        is_acquired = os.path.samestat(path.stat(), os.fstat(descriptor))
    except BlockingIOError, FileNotFoundError:
        is_acquired = False
    except BaseException:
        os.close(descriptor)
        raise
    if not is_acquired:
        os.close(descriptor)
        raise LockedError
    return descriptor


@contextmanager
def locked(path: Path, *, is_shared: bool = False) -> Iterator[None]:
    """Hold a lock on a directory for the duration of a `with` block. See `lock_directory`."""
    descriptor = lock_directory(path, is_shared=is_shared)
    try:
        yield
    finally:
        os.close(descriptor)


def remove_ingest(path: Path) -> None:
    """Delete a download's directory, data file first. The caller must hold the directory's lock."""
    for name in INGEST_FILES:
        (path / name).unlink(missing_ok=True)
    path.rmdir()


async def in_thread[T](work: Callable[[], T], where: str | Path = "the image layout") -> T:
    """Run disk I/O in a worker thread. Once started, it completes even if the task is cancelled.

    Raises:
        ContentStoreUnavailableError: the I/O failed. The message names the file, or else `where`.
    """
    try:
        return await run_in_thread(work)
    except OSError as exc:
        raise ContentStoreUnavailableError(
            f"cannot access {exc.filename or where}: {exc.strerror or exc}", remedy="check the disk"
        ) from exc


async def retry_while_locked[T](work: Callable[[], T], where: str | Path = "the image layout") -> T:
    """Run `work` in a worker thread, retrying for as long as it raises `LockedError`."""
    while True:
        try:
            return await in_thread(work, where)
        except LockedError:
            await trio.sleep(LOCK_POLL_INTERVAL)
