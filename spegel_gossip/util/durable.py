"""Durable writes and atomic replacement of small files. All functions block on disk I/O."""

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

lazy import structlog

OWNER_ONLY: Final = 0o600


def _write_and_sync(path: Path, content: bytes, *, flags: int, mode: int) -> None:
    """Write and fsync a file, and remove it on failure."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | flags, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
    except BaseException:
        with contextlib.suppress(OSError):
            path.unlink()
        raise


def replace_file(
    path: Path, content: bytes, *, mode: int = OWNER_ONLY, is_due: Callable[[], bool] = lambda: True
) -> bool:
    """Replace a file atomically, and return whether it was replaced.

    `is_due` is called just before the rename, and can return False to cancel it.

    Raises:
        OSError: the write failed. The old file is unchanged.
    """
    temporary = path.with_name(f"{path.name}.{os.getpid()}.tmp")
    _write_and_sync(temporary, content, flags=os.O_TRUNC, mode=mode)
    try:
        if is_due():
            temporary.replace(path)
            return True
        return False
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def write_new_file(path: Path, content: bytes) -> None:
    """Create a file that only its owner can read.

    Raises:
        FileExistsError: the path exists.
        OSError: the write failed. No partial file is left.
    """
    _write_and_sync(path, content, flags=os.O_EXCL, mode=OWNER_ONLY)


def sync_directory(path: str | Path) -> None:
    """Flush a directory's entries to disk with fsync, if the file system supports it."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as exc:
        # Some network file systems do not support fsync on directories.
        if exc.errno != errno.EINVAL:
            raise
    finally:
        os.close(descriptor)


class StateFile:
    """A best-effort state file that survives restarts, and that only its owner can read.

    Errors are logged, not raised.
    """

    def __init__(self, path: Path, *, max_bytes: int, loss: str) -> None:
        """Set up access to the state file at `path`, of which at most `max_bytes` are read.

        `loss` is a sentence for the error log that tells the operator the consequence of losing the file.
        """
        self._path = path
        self._max_bytes = max_bytes
        self._loss = loss
        self._is_writable = True

    def read[Content](self, parse: Callable[[bytes], Content]) -> Content | None:
        """Return the parsed file, or None if it is missing, unreadable or invalid."""
        try:
            with self._path.open("rb") as file:
                return parse(file.read(self._max_bytes))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, OverflowError, RecursionError) as exc:
            self._warn("cannot read state file", exc)
            return None

    def write(self, content: bytes) -> None:
        """Replace the file's content. A failure is logged, unless the previous write failed too."""
        try:
            replace_file(self._path, content)
        except OSError as exc:
            if self._is_writable:
                self._warn("cannot write state file", exc)
            self._is_writable = False
        else:
            self._is_writable = True

    def _warn(self, event: str, exc: Exception) -> None:
        reason = getattr(exc, "strerror", None) or str(exc)
        structlog.get_logger(__name__).warning(event, path=str(self._path), reason=reason, loss=self._loss)
