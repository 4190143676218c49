"""Evicts the sent parts of large files from the page cache, if configured."""

from __future__ import annotations

import os
from contextlib import suppress

STEP = 16 << 20
"""Bytes evicted at once. The same amount stays cached behind the send offset, as it may still be queued."""


class CacheRelease:
    """Evicts one file's pages as they are sent."""

    def __init__(self, fd: int, *, start: int, threshold: int | None) -> None:
        """Files smaller than `threshold` bytes stay cached. None disables eviction."""
        self._fd = fd
        self._dropped_until = start
        self._is_on = threshold is not None and os.fstat(fd).st_size >= threshold

    def sent(self, offset: int) -> None:
        """Record that all bytes before `offset` were sent."""
        if self._is_on and offset - self._dropped_until >= 2 * STEP:
            self._drop(offset - STEP)

    def finish(self, offset: int) -> None:
        """Evict the remaining pages before `offset`."""
        if self._is_on and offset > self._dropped_until:
            self._drop(offset)

    def _drop(self, until: int) -> None:
        with suppress(OSError):  # best effort
            os.posix_fadvise(
                self._fd, self._dropped_until, until - self._dropped_until, os.POSIX_FADV_DONTNEED
            )
        self._dropped_until = until
