"""Inspects and evicts a file's pages in the page cache."""

import ctypes
import mmap
import os
from pathlib import Path

LIBC = ctypes.CDLL(None)


def cached_pages(path: Path) -> list[bool]:
    """Return, for each page of a file, whether it is in the page cache."""
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        pages = ctypes.create_string_buffer(-(-size // mmap.PAGESIZE))
        # ctypes gives the address only of a writable mapping. A private one qualifies, and is never touched.
        with mmap.mmap(file.fileno(), size, flags=mmap.MAP_PRIVATE) as mapped:
            start = ctypes.c_char.from_buffer(mapped)
            failed = LIBC.mincore(ctypes.c_void_p(ctypes.addressof(start)), ctypes.c_size_t(size), pages)
            del start
    assert not failed
    return [bool(page & 1) for page in pages.raw]


def evict(path: Path) -> None:
    """Flush a file and evict it from the page cache."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
