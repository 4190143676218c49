"""Writes the mirror's data from the page cache to disk."""

from __future__ import annotations

import ctypes
import os
from functools import cache
from pathlib import Path
from typing import Final

_SYNC_FILE_RANGE_WRITE: Final = 2


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def start_writeback(descriptor: int) -> None:
    """Ask the kernel to begin writing a file to disk. This call may block, and its failure does no harm."""
    whole = ctypes.c_int64(0)
    _libc().sync_file_range(descriptor, whole, whole, _SYNC_FILE_RANGE_WRITE)


def flush(directory: Path) -> None:
    """Write a directory's whole file system to disk (`syncfs`). This call blocks, and raises `OSError`."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if _libc().syncfs(descriptor) != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(directory))
    finally:
        os.close(descriptor)
