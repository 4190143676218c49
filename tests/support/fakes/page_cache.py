"""Evicts a file from the page cache, and records what the program evicts."""

import os
from pathlib import Path


def evict(path: Path) -> None:
    """Flush a file, and advise the kernel to evict it from the page cache."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def record_evictions(monkeypatch) -> list[range]:
    """Return a list that collects the byte ranges which this process evicts from now on.

    The page cache itself shows nothing, because the kernel may reclaim any page, and may ignore the advice.
    """
    evictions = []
    posix_fadvise = os.posix_fadvise

    def record(descriptor, offset, count, advice):
        if advice == os.POSIX_FADV_DONTNEED:
            evictions.append(range(offset, offset + count))
        posix_fadvise(descriptor, offset, count, advice)

    monkeypatch.setattr(os, "posix_fadvise", record)
    return evictions
