"""A pool of pipes for splice(2), which needs a pipe to move data between sockets or files."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator

PIPE_SIZES = (1 << 20, 256 << 10)
"""Pipe capacities in bytes, tried in order until the kernel accepts one.

The kernel refuses to enlarge a pipe once a user's pipes total 64 MiB.
"""

MIN_SPLICE_CAPACITY = 64 << 10
"""Smallest pipe capacity at which splice is faster than copying.

The kernel creates pipes of only 8 KiB once a user exceeds the pipe memory limit.
"""

MAX_IDLE_PIPES = 16
"""Maximum number of empty pipes kept for reuse. An empty pipe uses no buffer memory."""


class Pipe:
    """A pipe for splice(2), with an enlarged buffer if possible. `pending` counts the unread bytes."""

    def __init__(self) -> None:
        self.pending = 0
        self.capacity = 0
        try:
            self.reader, self.writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:
            # The response has begun. A pipe without capacity makes it continue without splice.
            self.reader = self.writer = -1
            return
        for size in PIPE_SIZES:
            with contextlib.suppress(OSError, AttributeError):
                fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, size)
                break
        with contextlib.suppress(OSError, AttributeError):  # a pipe of unknown size is not used
            self.capacity = fcntl.fcntl(self.writer, fcntl.F_GETPIPE_SZ)

    @property
    def is_large_enough(self) -> bool:
        return self.capacity >= MIN_SPLICE_CAPACITY

    def close(self) -> None:
        """Close both ends, discarding pending bytes."""
        if self.reader >= 0:
            os.close(self.reader)
            os.close(self.writer)


class PipePool:
    """Keeps empty pipes for reuse by later splice calls."""

    def __init__(self, *, max_idle: int = MAX_IDLE_PIPES) -> None:
        self._idle: list[Pipe] = []
        self._max_idle = max_idle

    @contextlib.contextmanager
    def borrow(self) -> Iterator[Pipe]:
        """Provide an empty pipe for the duration of a `with` block.

        Afterwards, the pipe returns to the pool if it is empty and large enough. Otherwise it is closed.
        """
        try:
            pipe = self._idle.pop()
        except IndexError:
            pipe = Pipe()
        try:
            yield pipe
        finally:
            if pipe.pending == 0 and pipe.is_large_enough and len(self._idle) < self._max_idle:
                self._idle.append(pipe)
            else:
                pipe.close()

    def close(self) -> None:
        """Close the idle pipes."""
        while self._idle:
            self._idle.pop().close()

    def __del__(self) -> None:
        """Close the idle pipes, in case `close` was never called."""
        self.close()
