"""Gives back to the kernel what of a large file was sent, where that is configured."""

from __future__ import annotations

import os
from contextlib import suppress

STEP = 16 << 20
"""Bytes dropped at once, and kept behind the place of sending: those may still be in the socket."""


class CacheRelease:
    """Drops what of one file was sent."""

    def __init__(self, fd: int, *, start: int, threshold: int | None) -> None:
        """Begin at `start`; files below `threshold` bytes, or all if that is None, stay cached."""
        self._fd = fd
        self._dropped_until = start
        self._is_on = threshold is not None and os.fstat(fd).st_size >= threshold

    def sent(self, offset: int) -> None:
        """Take note that all before `offset` was sent."""
        if self._is_on and offset - self._dropped_until >= 2 * STEP:
            self._drop(offset - STEP)

    def finish(self, offset: int) -> None:
        """Drop the rest of what was sent."""
        if self._is_on and offset > self._dropped_until:
            self._drop(offset)

    def _drop(self, until: int) -> None:
        with suppress(OSError):  # advice is only advice
            os.posix_fadvise(
                self._fd, self._dropped_until, until - self._dropped_until, os.POSIX_FADV_DONTNEED
            )
        self._dropped_until = until
