"""Writes the mirror's data from the page cache to disk. These calls block, and raise `OSError`."""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

CHUNK_BYTES: Final = 4 << 20
"""How much of a large file is queued at a time, because other programs' flushes wait behind it."""

_WRITE, _WRITE_AND_WAIT = 2, 6  # The flags of `sync_file_range`.

_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def start_writeback(descriptor: int) -> None:
    """Ask the kernel to begin writing a file to disk. A failure does no harm, and is ignored."""
    _libc.sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), _WRITE)


def _write_file(descriptor: int) -> None:
    for end in range(CHUNK_BYTES, os.fstat(descriptor).st_size, CHUNK_BYTES):
        trio.from_thread.check_cancelled()
        chunk = map(ctypes.c_int64, (end - CHUNK_BYTES, CHUNK_BYTES))
        _check(_libc.sync_file_range(descriptor, *chunk, _WRITE_AND_WAIT))
    start_writeback(descriptor)


def _for_each_file(directory: Path, action: Callable[[int], None]) -> int:
    """Links and special files are not opened. They reach the disk with their directory."""
    paths = [(str(directory), True)]
    for path, is_directory in paths:
        trio.from_thread.check_cancelled()
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            action(descriptor)
        finally:
            os.close(descriptor)
        if is_directory:
            entries = (one for one in os.scandir(path) if not one.is_symlink())
            paths.extend((one.path, one.is_dir()) for one in entries if one.is_dir() or one.is_file())
    return len(paths)


def write_tree(directory: Path) -> int:
    """Start writing the files below a directory to disk, and return their number."""
    return _for_each_file(directory, _write_file)


def flush_tree(directory: Path) -> None:
    """Make a directory and everything below it survive a power cut."""
    write_tree(directory)  # Otherwise each file would need its own commit of the file system's journal.
    _for_each_file(directory, os.fsync)


def flush_file_system(directory: Path) -> None:
    """Write a directory's whole file system to disk, including other programs' data."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        _check(_libc.syncfs(descriptor))
    finally:
        os.close(descriptor)


def unwritten_bytes() -> int:
    """Return how much data waits for any of the node's disks. The kernel gives no figure for one disk."""
    found = re.findall(r"^(?:Dirty|Writeback): +(\d+) kB", Path("/proc/meminfo").read_text(), re.MULTILINE)
    return 1024 * sum(map(int, found))
