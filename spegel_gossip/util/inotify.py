"""A minimal inotify binding for trio, using ctypes."""

import ctypes
import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

import trio

READ_BYTES = 64 * 1024
"""Size of the read buffer. It holds at least 240 events, and the kernel queues any others (inotify(7))."""

_HEADER = struct.Struct("iIII")
_FLAGS = os.O_NONBLOCK | os.O_CLOEXEC
_libc = ctypes.CDLL(None, use_errno=True)


class Mask(IntEnum):
    """Event and option flags of inotify(7). This is an IntEnum because IntFlag's bit tests are slow."""

    MODIFY = 0x2
    ATTRIB = 0x4
    CLOSE_WRITE = 0x8
    MOVED_FROM = 0x40
    MOVED_TO = 0x80
    CREATE = 0x100
    DELETE = 0x200
    MOVE_SELF = 0x800
    QUEUE_OVERFLOW = 0x4000
    IGNORED = 0x8000
    ONLY_DIRECTORY = 0x1000000


@dataclass(frozen=True, slots=True)
class FileEvent:
    """An inotify event for the file `name` in a watched directory."""

    watch: int
    mask: int
    name: str


class Inotify:
    """An inotify instance. Only one task may use it."""

    def __init__(self) -> None:
        """Create the inotify instance.

        Raises:
            OSError: the limit is reached (fs.inotify.max_user_instances).
        """
        self._descriptor = _checked(_libc.inotify_init1(_FLAGS), "inotify")

    def watch(self, path: Path, mask: int) -> int:
        """Watch a directory, and return the watch descriptor.

        Raises:
            OSError: the directory is missing or unreadable, or fs.inotify.max_user_watches is reached.
        """
        bits = mask | Mask.ONLY_DIRECTORY
        return _checked(_libc.inotify_add_watch(self._descriptor, os.fsencode(path), bits), str(path))

    def forget(self, watch: int) -> None:
        """Remove a watch. It is not an error if the kernel has already removed it."""
        _libc.inotify_rm_watch(self._descriptor, watch)

    async def wait(self) -> None:
        """Wait until events are available."""
        await trio.lowlevel.wait_readable(self._descriptor)

    def read(self) -> Iterator[FileEvent]:
        """Yield one buffer of pending inotify events, in order, without blocking."""
        try:
            data = os.read(self._descriptor, READ_BYTES)
        except BlockingIOError:
            return
        at = 0
        while at < len(data):
            watch, mask, _cookie, length = _HEADER.unpack_from(data, at)
            at += _HEADER.size
            name = os.fsdecode(data[at : at + length].rstrip(b"\0"))
            at += length
            yield FileEvent(watch, mask, name)

    def close(self) -> None:
        os.close(self._descriptor)


def _checked(result: int, filename: str) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), filename)
    return int(result)
