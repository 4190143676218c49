"""Small files that survive a restart and a power cut: replaced whole or not at all."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

_Content = TypeVar("_Content")


def _write_whole(path: Path, content: bytes, *, flags: int = os.O_TRUNC, mode: int = 0o666) -> None:
    """Write a file whole, or leave nothing of it."""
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


def replace_file(path: Path, content: bytes, *, is_due: Callable[[], bool] = lambda: True) -> bool:
    """Write a file whole or not at all, also when the power fails. Blocks for the disk.

    Args:
        path: the file
        content: all that it has from now on
        is_due: asked at the last moment, when the content is on disk; returns whether to replace the file

    Returns:
        What `is_due` said.

    Raises:
        OSError: it was not written; what was there before is still there.
    """
    temporary = path.with_name(f"{path.name}.{os.getpid()}.tmp")
    _write_whole(temporary, content)
    try:
        if is_due():
            temporary.replace(path)
            return True
        return False
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def write_new_file(path: Path, content: bytes) -> None:
    """Write a file that was not there, for its owner only, whole or not at all. Blocks for the disk.

    Raises:
        FileExistsError: there is something of that name.
        OSError: it was not written, and nothing of it is left.
    """
    _write_whole(path, content, flags=os.O_EXCL, mode=0o600)


def sync_directory(path: str | Path) -> None:
    """Make the names in a directory survive a power cut, where the disk can do that.

    Raises:
        OSError: the disk failed.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as exc:
        # Some shares do not know it.
        if exc.errno != errno.EINVAL:
            raise
    finally:
        os.close(descriptor)


class Memory:
    """A file of what a node likes to know after a restart. It can do without: trouble is only logged."""

    def __init__(self, path: Path, *, max_bytes: int, loss: str) -> None:
        """Name the file; `loss` says what a restart costs without it."""
        self._path = path
        self._max_bytes = max_bytes
        self._loss = loss
        self._is_writable = True

    def read(self, parse: Callable[[bytes], _Content]) -> _Content | None:
        """Return what the file says; None if there is none, or `parse` raises ValueError on it."""
        try:
            with self._path.open("rb") as file:
                return parse(file.read(self._max_bytes))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as exc:
            self._warn("cannot read what was remembered", exc)
            return None

    def write(self, content: bytes) -> None:
        """Replace the file; blocks for the disk. Of many failures in a row only the first is logged."""
        try:
            replace_file(self._path, content)
        except OSError as exc:
            if self._is_writable:
                self._warn("cannot write what a restart should find", exc)
            self._is_writable = False
        else:
            self._is_writable = True

    def _warn(self, event: str, exc: Exception) -> None:
        # Only here: a command that writes a file needs no logger.
        import structlog

        reason = getattr(exc, "strerror", None) or str(exc)
        structlog.get_logger(__name__).warning(event, path=str(self._path), reason=reason, loss=self._loss)
