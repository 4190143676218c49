"""Locates and opens the files of a content store on disk.

containerd and `stores/layout` use this structure:

    blobs/<algorithm>/<hex>                a committed blob, never written again
    ingest/<id>/{data,ref,total,...}       a blob that is being downloaded
"""

import os
from contextlib import suppress
from pathlib import Path

import trio

from spegel_gossip.interfaces.content import ContentNotFoundError, ContentStoreUnavailableError
from spegel_gossip.net.streaming.file_copy import FIRST_BYTES, read_first
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, MAX_SIZE
from spegel_gossip.util.paths import exists, is_dir
from spegel_gossip.util.resources import run_in_thread

ALGORITHMS = ("sha256", "sha512")

INGEST_DATA = "data"
"""The name of the file that receives a blob's bytes during a download, under `ingest/<id>/`."""

MAX_INGESTS = 1_024
"""The maximum number of ingests (downloads in progress) to track. Each needs one inotify watch.

The limit is ample, because a node pulls only a few dozen blobs at a time and abandoned ingests do not pile
up. containerd removes them within a day. In an OCI image layout, the `gc` command removes them.
"""

MAX_REF_BYTES = 4_096
"""The read limit in bytes for a `ref` file, which holds the name of a download in progress."""


class ContentRoot:
    """A content store's directory on disk, which contains `blobs/` and `ingest/`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ingests = path / "ingest"
        self.blobs = path / "blobs"
        # Hot paths join strings, because pathlib is ten times slower.
        self._blobs = os.fspath(self.blobs)
        self._ingests = os.fspath(self.ingests)

    def is_readable(self) -> bool:
        """Return whether the directory exists and this process has permission to read its blobs."""
        return os.access(self.path, os.R_OK | os.X_OK) and (
            not exists(self.blobs) or os.access(self.blobs, os.R_OK | os.X_OK)
        )

    def is_not_created_yet(self) -> bool:
        """Return whether the directory does not exist yet, but its parent is readable.

        containerd 2 creates its content directory only when the first download starts.
        """
        try:
            return not exists(self.path) and os.access(self.path.parent, os.R_OK | os.X_OK)
        except OSError:
            return False  # an unprivileged user may not be allowed to stat it

    def blob_path(self, digest: Digest) -> str:
        """Return the path of a committed blob's file, without checking that the file exists."""
        return f"{self._blobs}/{digest.algorithm}/{digest.hex}"

    def blob_size(self, digest: Digest) -> int | None:
        """Return the size of a blob's file, or None if there is no such file."""
        try:
            return _size(self.blob_path(digest))
        except FileNotFoundError, NotADirectoryError:
            return None

    def open_blob(self, digest: Digest, size: int) -> FileReader:
        """Open a blob's file and check that it has the expected size.

        Raises:
            ContentNotFoundError: the file is missing. `WrongBlobSizeError` if it has a different size.
            ContentStoreUnavailableError: the disk failed, or the whole store is gone.
        """
        try:
            reader = FileReader(os.open(self.blob_path(digest), os.O_RDONLY | os.O_CLOEXEC), size)
        except FileNotFoundError as exc:
            if not is_dir(self.blobs):
                raise ContentStoreUnavailableError(
                    f"the blob directory {self.blobs} no longer exists",
                    remedy="check that its volume is mounted, and restart the mirror",
                ) from exc
            raise ContentNotFoundError(digest) from exc
        except OSError as exc:
            raise ContentStoreUnavailableError(f"cannot open blob {digest}: {exc}") from exc
        actual = os.fstat(reader.fileno()).st_size
        if actual != size:
            reader.close()
            raise WrongBlobSizeError(digest, f"the blob's file has {actual} bytes instead of {size}")
        return reader

    def read_manifest(self, digest: Digest) -> bytes:
        """Read at most `MAX_MANIFEST_BYTES + 1` bytes of a manifest, enough to detect an oversized one.

        Raises:
            ContentNotFoundError: the file does not exist.
            ContentStoreUnavailableError: the file cannot be read.
        """
        try:
            with Path(self.blob_path(digest)).open("rb") as file:
                return file.read(MAX_MANIFEST_BYTES + 1)
        except FileNotFoundError as exc:
            raise ContentNotFoundError(digest) from exc
        except OSError as exc:
            raise ContentStoreUnavailableError(f"cannot read a manifest from {self.path}: {exc}") from exc

    def digests(self) -> set[Digest]:
        """Return the digests of all files in `blobs/`, regardless of their containerd namespace."""
        found = set()
        for algorithm in ALGORITHMS:
            for name in _names(self.blobs / algorithm):
                # Other programs may leave unrelated files here.
                if (digest := Digest.parse_or_none(f"{algorithm}:{name}")) is not None:
                    found.add(digest)
        return found

    def blobs_signature(self) -> object:
        """Return a value that changes with `digests`, as precisely as the file system's timestamps allow."""
        signature = []
        for algorithm in ALGORITHMS:
            with suppress(FileNotFoundError, NotADirectoryError):
                status = (self.blobs / algorithm).stat()
                signature.append((status.st_ino, status.st_mtime_ns, status.st_ctime_ns))
        return signature

    def ingest_ids(self) -> list[str]:
        """Return the names of the directories under `ingest/`, up to `MAX_INGESTS`."""
        return sorted(_names(self.ingests))[:MAX_INGESTS]

    def ingest_ref(self, ingest_id: str) -> str:
        """Return a download's name, such as `layer-sha256:…`, or "" if its `ref` file is missing."""
        return self._ingest_file(ingest_id, "ref")

    def ingest_total(self, ingest_id: str) -> int:
        """Return a download's expected size in bytes, or 0 if its `total` file is missing or invalid."""
        text = self._ingest_file(ingest_id, "total")
        is_size = text.isascii() and text.isdigit() and len(text) < len(str(MAX_SIZE))
        return int(text) if is_size else 0

    def ingest_data(self, ingest_id: str) -> str:
        """Return the path of the file that a download in progress writes to."""
        return f"{self._ingests}/{ingest_id}/{INGEST_DATA}"

    def ingest_progress(self, ingest_id: str) -> int:
        """Return the bytes that a download in progress has written.

        Raises:
            OSError: the file does not exist, or the disk failed.
        """
        return os.stat(self.ingest_data(ingest_id)).st_size  # noqa: PTH116 - creating a Path costs more

    def _ingest_file(self, ingest_id: str, name: str) -> str:
        try:
            with open(f"{self._ingests}/{ingest_id}/{name}", "rb", buffering=0) as file:  # noqa: PTH123
                return file.read(MAX_REF_BYTES).decode("utf-8", "replace").strip()
        except FileNotFoundError, NotADirectoryError:
            return ""


def _size(path: str) -> int:
    return os.stat(path).st_size  # noqa: PTH116 - creating a Path costs more than the call


def _names(directory: Path) -> list[str]:
    try:
        with os.scandir(directory) as entries:
            return [entry.name for entry in entries]
    except FileNotFoundError, NotADirectoryError:
        return []


class WrongBlobSizeError(ContentNotFoundError):
    """The store lists a blob, but the blob's file has the wrong size."""

    def __init__(self, digest: Digest, reason: str) -> None:
        super().__init__(digest)
        self.reason = reason


class OpenFile:
    """A file descriptor that is safe to close more than once."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def fileno(self) -> int:
        """Return the descriptor, which stays valid if the file is renamed or deleted."""
        return self._descriptor

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    async def aclose(self) -> None:
        self.close()


class FileReader(OpenFile):
    """A `BlobReader` that reads a committed blob from its file."""

    def __init__(self, descriptor: int, size: int) -> None:
        super().__init__(descriptor)
        self.size = size

    async def read_at(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes from `offset`: from the page cache, or else in a worker thread."""
        if length <= FIRST_BYTES and len(data := read_first(self._descriptor, offset, length)) == length:
            await trio.lowlevel.checkpoint()
            return data
        # A cancelled read leaves its thread running. Give the thread a duplicate descriptor, which cannot be
        # closed or reused under it.
        try:
            handoff = [os.dup(self._descriptor)]
        except OSError as exc:
            raise ContentStoreUnavailableError(f"cannot read a blob: {exc}") from exc
        try:
            return await run_in_thread(_read, handoff, offset, length, abandon_on_cancel=True)
        finally:
            # Close the duplicate if the thread never started.
            with suppress(IndexError):
                os.close(handoff.pop())


def _read(handoff: list[int], offset: int, length: int) -> bytes:
    """Pop a file descriptor from `handoff`, read up to `length` bytes at `offset`, and close the descriptor.

    If the caller is cancelled before this function starts, it pops and closes the descriptor itself. The list
    is then empty, and the result is b"".
    """
    try:
        descriptor = handoff.pop()
    except IndexError:
        return b""  # cancelled before the thread started
    try:
        return os.pread(descriptor, length, offset)
    except OSError as exc:
        raise ContentStoreUnavailableError(f"reading a blob failed: {exc}; check the disk") from exc
    finally:
        os.close(descriptor)
