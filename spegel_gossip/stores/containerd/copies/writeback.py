"""The system calls that bring the mirror's data from the page cache to disk. They block, and raise `OSError`.

Linux reports a failed write to each descriptor that was open at the time. A descriptor that is opened later
receives the error only if no program has received it yet. A caller that ignores an error, or abandons a call,
must therefore discard the files.
"""

import ctypes
import fcntl
import os
import re
import stat
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.stores.containerd.disk.gauge import file_system_type

CHUNK_BYTES: Final = 4 << 20
"""How much of a large file is queued at a time, because other programs' flushes wait behind the queue."""

MAX_OPEN_FILES: Final = 64
"""At the limit, the next files wait until the open files are written."""

# The flags of `sync_file_range`.
_WRITE: Final = 2
_WRITE_AND_WAIT: Final = 7

_BTRFS_IOC_START_SYNC: Final = 0x80089418
_BTRFS_IOC_WAIT_SYNC: Final = 0x40089416

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(slots=True)
class TreePass:
    """What one pass over a directory has covered."""

    files: int = 0
    size: int = 0

    is_complete: bool = True
    """False if a file or directory was left out. Without capabilities, root must obey their permissions."""

    has_missed_data: bool = False
    """Whether the pass left out anything other than forbidden directories and forbidden empty files."""


def start_writeback(descriptor: int) -> None:
    """Ask the kernel to begin writing a file. This call does not consume the error of a failed write."""
    _libc.sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), _WRITE)


def write_tree(directory: Path) -> TreePass:
    """Write the data of the files below a directory, without their metadata or a flush of the device."""
    return _pass_over(directory, _write_files)


def count_inodes(directory: Path) -> int:
    """Count a directory and the visible inodes below it. As in containerd, hard links count once."""
    count = 0
    linked: set[int] = set()
    pending = [str(directory)]
    while pending:
        trio.from_thread.check_cancelled()
        path = pending.pop()
        with suppress(OSError):
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                count += 1
                with os.scandir(path) as entries:
                    pending += [entry.path for entry in entries]
            elif status.st_nlink > 1:
                linked.add(status.st_ino)
            else:
                count += 1
    return count + len(linked)


def has_journal(directory: Path) -> bool:
    """Return whether a commit of any change to this file system includes all earlier changes to metadata."""
    device = directory.stat().st_dev
    kind = file_system_type(device)
    if kind != "ext4":
        return kind == "xfs"
    try:
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").readlink().name
        return Path("/sys/fs/ext4", name, "journal_task").read_text().strip() != "<none>"
    except OSError:
        return False


def flush_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def flush_tree(directory: Path) -> TreePass:
    """Make a directory and everything below it survive a power cut, on any file system.

    The caller must know that the directories which the mirror cannot open hold no data.
    """
    descriptor = os.open(directory, os.O_RDONLY)
    has_committed_metadata = False
    # After one commit, btrfs does not flush the device for each file. Other file systems refuse these calls.
    with suppress(OSError):
        transaction = fcntl.ioctl(descriptor, _BTRFS_IOC_START_SYNC, bytes(8))
        fcntl.ioctl(descriptor, _BTRFS_IOC_WAIT_SYNC, transaction)
        has_committed_metadata = True
    os.close(descriptor)
    covered = _pass_over(directory, _flush_files)
    if has_committed_metadata and not covered.has_missed_data:
        covered.is_complete = True
    return covered


def flush_file_system(descriptor: int) -> None:
    """Write a whole file system to disk, with other programs' data. Before Linux 5.8, this never fails."""
    _check(_libc.syncfs(descriptor))


def unwritten_bytes() -> int:
    """Return how much data waits for any of the node's disks. The kernel gives no figure for one disk."""
    found = re.findall(r"^(?:Dirty|Writeback): +(\d+) kB", Path("/proc/meminfo").read_text(), re.MULTILINE)
    return 1024 * sum(map(int, found))


def _pass_over(directory: Path, action: Callable[[Sequence[int]], None]) -> TreePass:
    """Call `action` with the descriptors of all files and directories, some at a time."""
    covered = TreePass()
    pending = [(str(directory), True)]
    while pending:
        trio.from_thread.check_cancelled()
        with ExitStack() as stack:
            descriptors: list[int] = []
            while pending and len(descriptors) < MAX_OPEN_FILES:
                path, is_directory = pending.pop()
                try:
                    if is_directory:
                        pending += _entries(path)
                    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
                except OSError as exc:
                    covered.is_complete = False
                    if not (isinstance(exc, PermissionError) and (is_directory or _is_empty_file(path))):
                        covered.has_missed_data = True
                    continue
                stack.callback(os.close, descriptor)
                descriptors.append(descriptor)
                covered.files += 1
                covered.size += os.fstat(descriptor).st_size
            action(descriptors)
    return covered


def _is_empty_file(path: str) -> bool:
    try:
        return os.lstat(path).st_size == 0
    except OSError:
        return False


def _entries(directory: str) -> list[tuple[str, bool]]:
    """Return each path, and whether it is a directory. Links and special files are only metadata."""
    with os.scandir(directory) as entries:
        real = (one for one in entries if not one.is_symlink())
        return [(one.path, one.is_dir()) for one in real if one.is_dir() or one.is_file()]


def _write_files(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        for offset in range(0, os.fstat(descriptor).st_size - CHUNK_BYTES, CHUNK_BYTES):
            trio.from_thread.check_cancelled()
            _write_and_wait(descriptor, offset=offset, size=CHUNK_BYTES)
        start_writeback(descriptor)
    for descriptor in descriptors:
        _write_and_wait(descriptor)


def _write_and_wait(descriptor: int, *, offset: int = 0, size: int = 0) -> None:
    """A size of 0 means the rest of the file."""
    _check(_libc.sync_file_range(descriptor, ctypes.c_int64(offset), ctypes.c_int64(size), _WRITE_AND_WAIT))


def _flush_files(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.fsync(descriptor)


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
