"""The layout's directory: made, recognised, locked, its index replaced in one step.

    oci-layout                          image-spec's mark
    index.json                          what the tags name
    blobs/<algorithm>/<hex>             committed blobs; read-only once they are verified
    ingest/<id>/{data,ref,total}        blobs that are still arriving

Processes lock the directory that they change, by flock(2). Such a lock needs no file of
its own, which nobody could ever remove safely, and it ends with its holder, also by kill -9.

Everything here blocks: it is called in worker threads.
"""

from __future__ import annotations

import fcntl
import json
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.content import ContentStoreUnavailableError
from spegel_gossip.stores.content_root import ALGORITHMS, ContentRoot
from spegel_gossip.stores.inventory import ImageRecord
from spegel_gossip.stores.layout.index import MAX_INDEX_BYTES, ImageIndex, InvalidIndexError, NamedEntry
from spegel_gossip.util.durable import replace_file, sync_directory

T = TypeVar("T")

LOCK_POLL_INTERVAL = 0.02
"""Seconds between attempts at a lock that somebody else holds. flock could wait by itself, but only in a
thread that nothing can cancel."""

LAYOUT_VERSION = "1.0.0"
INDEX_NAME = "index.json"

HASH_STEP = 4 * 1024 * 1024
"""Bytes read at a time to be hashed."""

MAX_INDEX_ATTEMPTS = 10
"""Times that a change of the index is made anew because another program wrote it meanwhile."""

Signature = tuple[int, int, int]
"""A file's number, size and time of change."""

INGEST_FILES = ("data", "ref", "total")

_MARK = "oci-layout"
_WRITE_BITS = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


class LayoutDirectory:
    """One image layout on disk. Holds no state: every process sees the same."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.content = ContentRoot(path)

    def ingest_path(self, digest: Digest) -> Path:
        """Return the directory of the one ingest that a blob can have."""
        return self.content.ingests / f"{digest.algorithm}-{digest.hex}"

    def create(self) -> None:
        """Make a layout of an absent or empty directory; what is missing in one that is there is added.

        Raises:
            LockedError: somebody else is at it; try again.
            ContentStoreUnavailableError: it holds something else, or cannot be written.
        """
        if self.path.is_file():
            raise ContentStoreUnavailableError(f"{self.path} is a file: give a directory")
        try:
            self.path.mkdir(exist_ok=True)
            with locked(self.path):
                self._create()
        except FileNotFoundError as exc:
            raise ContentStoreUnavailableError(
                f"no image layout can be made at {self.path}: make {self.path.parent} first"
            ) from exc
        except OSError as exc:
            raise ContentStoreUnavailableError(
                f"no image layout can be made at {self.path} ({exc.strerror or exc}): give another directory"
            ) from exc

    def _create(self) -> None:
        if not (self.path / _MARK).exists():
            # A store of containerd's has blobs/ and ingest/ too, and `gc` would empty it.
            strange = [name for name in _contents(self.path) if not name.startswith(_MARK)]
            if self.content.blobs.is_dir() and not _contents(self.content.blobs):
                # Somebody has chosen another disk for them.
                strange.remove(self.content.blobs.name)
            if strange:
                raise ContentStoreUnavailableError(
                    f"{self.path} holds {strange[0]!r} and is no image layout: give an empty directory"
                )
            self._replace(_MARK, json.dumps({"imageLayoutVersion": LAYOUT_VERSION}).encode() + b"\n")
        self.check()
        # The index comes last: a layout that has it lacks nothing, and may be one that can only be read.
        if not (self.path / INDEX_NAME).exists():
            for algorithm in ALGORITHMS:
                (self.content.blobs / algorithm).mkdir(parents=True, exist_ok=True)
            self.content.ingests.mkdir(exist_ok=True)
            self._replace(INDEX_NAME, ImageIndex.empty().encode())

    def check(self) -> None:
        """Make sure that this is an image layout of the version that is known.

        Raises:
            ContentStoreUnavailableError: it is not.
        """
        try:
            version = json.loads((self.path / _MARK).read_bytes())["imageLayoutVersion"]
        except (OSError, ValueError, KeyError, TypeError) as exc:
            raise ContentStoreUnavailableError(
                f"{self.path} is no image layout: {_MARK} cannot be read ({exc})"
            ) from exc
        if version != LAYOUT_VERSION:
            raise ContentStoreUnavailableError(
                f"{self.path} is an image layout of version {version!r}, not {LAYOUT_VERSION}: give another"
            )

    def check_blobs(self) -> None:
        """Make sure that the disk with the blobs is there.

        Raises:
            ContentStoreUnavailableError: it is not.
        """
        if not self.content.blobs.is_dir():
            raise ContentStoreUnavailableError(f"{self.content.blobs} is not there: make or mount it")

    def read_index(self) -> ImageIndex:
        """Return what `index.json` says now.

        Raises:
            ContentStoreUnavailableError: it is not there or cannot be understood.
        """
        path = self.path / INDEX_NAME
        try:
            with path.open("rb") as file:
                return ImageIndex.parse(file.read(MAX_INDEX_BYTES + 1))
        except (OSError, InvalidIndexError) as exc:
            why = getattr(exc, "strerror", None) or exc
            raise ContentStoreUnavailableError(
                f"{path} cannot be read ({why}): is {self.path} an OCI image layout?"
            ) from exc

    def change_index(self, change: Callable[[ImageIndex], ImageIndex]) -> None:
        """Put a changed index in place, whole or not at all; the caller holds the layout's lock.

        Other programs (skopeo, podman) write the index without any lock. So what was read is looked at
        again when the new file is on disk, and changed anew if somebody was faster: what remains of the race
        is the instant between that look and the rename, and a program that read before it and writes after.

        Raises:
            ContentStoreUnavailableError: `index.json` cannot be read.
            OSError: the disk failed; the old one is still there.
        """
        for _ in range(MAX_INDEX_ATTEMPTS):
            seen = self.index_signature()
            content = change(self.read_index()).encode()
            if self._replace(INDEX_NAME, content, is_due=partial(self._is_index, seen)):
                return
        # Whoever writes without end is no reason not to write at all.
        self._replace(INDEX_NAME, change(self.read_index()).encode())

    def index_signature(self) -> Signature | None:
        """Return what changes whenever `index.json` does; None if it is not there."""
        return _signature(self.path / INDEX_NAME)

    def blob_signature(self, digest: Digest) -> Signature | None:
        """Return what changes whenever a blob's bytes do; None if it is not there."""
        return _signature(self.content.blob_path(digest))

    def records(self, index: ImageIndex) -> list[ImageRecord]:
        """Return the tagged images of an index."""
        return [
            ImageRecord(str(tag), entry.target, self.recorded_at(entry))
            for entry in index.entries
            if (tag := entry.tag) is not None
        ]

    def recorded_at(self, entry: NamedEntry) -> float:
        """Return when an entry got its name, unix seconds."""
        if entry.updated_at is not None:
            return entry.updated_at
        # Another program's entry bears no time; its manifest came no later than its tag.
        with suppress(OSError):
            return Path(self.content.blob_path(entry.target.digest)).stat().st_mtime
        return 0.0

    def sealed_size(self, digest: Digest) -> int | None:
        """Return the size of a blob that was verified; None if there is none, or it was not yet."""
        try:
            status = Path(self.content.blob_path(digest)).stat()
        except (FileNotFoundError, NotADirectoryError):
            return None
        return None if status.st_mode & _WRITE_BITS else status.st_size

    def verified_size(self, digest: Digest) -> int | None:
        """Return the size of a blob after hashing it, however long that takes; None if it is not that blob.

        It is sealed by that, so that it is hashed once; what is wrong loses its seal.
        """
        hasher = digest.hasher()
        try:
            with Path(self.content.blob_path(digest)).open("rb", buffering=0) as file:
                while data := file.read(HASH_STEP):
                    hasher.update(data)
                status = os.fstat(file.fileno())
                is_right = hasher.hexdigest() == digest.hex and file.tell() == status.st_size
                mode = stat.S_IMODE(status.st_mode)
                # A layout that belongs to somebody else can still be read.
                with suppress(OSError):
                    os.fchmod(file.fileno(), mode & ~_WRITE_BITS if is_right else mode | stat.S_IWUSR)
                return status.st_size if is_right else None
        except (FileNotFoundError, NotADirectoryError):
            return None

    def held_size(self, digest: Digest, total: int = 0) -> int | None:
        """Return the size of a blob that is here and right; hashes it where nobody has yet.

        Args:
            digest: of the blob
            total: the size that it should have, 0 if unknown; one of another size is hashed again, because a
                copy of a layout that was interrupted has read-only files too
        """
        sealed = self.sealed_size(digest)
        is_believed = sealed is not None and total in {0, sealed}
        return sealed if is_believed else self.verified_size(digest)

    def touch_held(self, digest: Digest, total: int = 0) -> bool:
        """Return whether a blob is here and right, and keep `gc` away from it for its grace.

        Args:
            digest: of the blob
            total: the size that it should have, 0 if unknown

        Raises:
            LockedError: the layout is being changed; try again.
            OSError: the disk failed.
        """
        if self.held_size(digest, total) is None:
            return False
        # Under the lock, so that no collection is between its decision and its deed.
        with locked(self.path, is_shared=True):
            try:
                os.utime(self.content.blob_path(digest))
            except FileNotFoundError:
                return False
        return True

    def _is_index(self, seen: Signature | None) -> bool:
        return self.index_signature() == seen

    def _replace(self, name: str, content: bytes, *, is_due: Callable[[], bool] = lambda: True) -> bool:
        has_replaced = replace_file(self.path / name, content, is_due=is_due)
        sync_directory(self.path)
        return has_replaced


def _contents(path: Path) -> list[str]:
    """Return what is in a directory, without what systems keep on a new disk: `lost+found`, `.snapshot`."""
    names = sorted(child.name for child in path.iterdir())
    return [name for name in names if name != "lost+found" and not name.startswith(".")]


def _signature(path: str | Path) -> Signature | None:
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


class LockedError(Exception):
    """Somebody else holds the lock now; never leaves this package."""


def lock_directory(path: Path, *, is_shared: bool = False) -> int:
    """Lock a directory without waiting; return the descriptor that holds the lock until it is closed.

    Raises:
        LockedError: somebody else holds it, or has removed the directory meanwhile.
        OSError: the directory is not there, or cannot be opened.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        # Its last holder may have removed it: then this is a lock on nothing.
        is_ours = os.path.samestat(path.stat(), os.fstat(descriptor))
    except (BlockingIOError, FileNotFoundError):
        is_ours = False
    except BaseException:
        os.close(descriptor)
        raise
    if not is_ours:
        os.close(descriptor)
        raise LockedError
    return descriptor


@contextmanager
def locked(path: Path, *, is_shared: bool = False) -> Iterator[None]:
    """Hold the lock of a directory.

    Raises:
        LockedError: somebody else holds it.
        OSError: the directory is not there, or cannot be opened.
    """
    descriptor = lock_directory(path, is_shared=is_shared)
    try:
        yield
    finally:
        os.close(descriptor)


def remove_ingest(path: Path) -> None:
    """Remove an ingest's directory, the bytes first; the caller holds its lock.

    Raises:
        OSError: the disk failed.
    """
    for name in INGEST_FILES:
        (path / name).unlink(missing_ok=True)
    path.rmdir()


async def in_thread(work: Callable[[], T], where: str | Path = "the image layout") -> T:
    """Do what touches the disk in a worker thread, to its end even if cancelled.

    Args:
        work: what to do
        where: names the place in an error that does not

    Raises:
        ContentStoreUnavailableError: the disk failed.
    """
    try:
        return await trio.to_thread.run_sync(work)
    except OSError as exc:
        raise ContentStoreUnavailableError(
            f"{exc.filename or where}: {exc.strerror or exc}: look at the disk"
        ) from exc


async def patiently(work: Callable[[], T], where: str | Path = "the image layout") -> T:
    """Do the same as often as it meets somebody else's lock.

    Raises:
        ContentStoreUnavailableError: the disk failed.
    """
    while True:
        try:
            return await in_thread(work, where)
        except LockedError:
            await trio.sleep(LOCK_POLL_INTERVAL)
