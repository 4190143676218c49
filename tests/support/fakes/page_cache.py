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


def record_evictions(monkeypatch) -> list[range]:
    """Return a list that collects the byte ranges which this process evicts from now on.

    `cached_pages` cannot show that a program has left a page alone, because the kernel may reclaim any page.
    """
    evictions = []
    posix_fadvise = os.posix_fadvise

    def record(descriptor, offset, count, advice):
        if advice == os.POSIX_FADV_DONTNEED:
            evictions.append(range(offset, offset + count))
        posix_fadvise(descriptor, offset, count, advice)

    monkeypatch.setattr(os, "posix_fadvise", record)
    return evictions
