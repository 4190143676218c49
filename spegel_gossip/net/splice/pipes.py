"""A pool of the pipes that splice needs between two descriptors."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from collections.abc import Iterator

SPLICE_FLAGS = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK

UNSUPPORTED_ERRNOS = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM})
"""Errors that mean splice is unavailable."""

PIPE_SIZES = (1 << 20, 256 << 10)
"""Capacities to try, in order. F_SETPIPE_SZ fails with EPERM beyond 64 MiB of pipes per user."""

USEFUL_SIZE = 64 << 10
"""Smallest capacity at which splice beats a copy. A user over the pipe budget gets 8 KiB pipes."""

MAX_IDLE_PIPES = 16
"""Empty pipes kept for reuse. They hold no pages."""


class Pipe:
    """A pipe of the largest available capacity, which currently holds `pending` bytes."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self.pending = 0
        for size in PIPE_SIZES:
            with contextlib.suppress(OSError):
                fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, size)
                break
        self.capacity = fcntl.fcntl(self.writer, fcntl.F_GETPIPE_SZ)

    @property
    def is_useful(self) -> bool:
        return self.capacity >= USEFUL_SIZE

    def close(self) -> None:
        """Close both ends, discarding pending bytes."""
        os.close(self.reader)
        os.close(self.writer)


class PipePool:
    """Keeps empty pipes for reuse by later splice calls."""

    def __init__(self, *, max_idle: int = MAX_IDLE_PIPES) -> None:
        self._idle: list[Pipe] = []
        self._max_idle = max_idle

    @contextlib.contextmanager
    def lend(self) -> Iterator[Pipe]:
        """Lend an empty pipe. It returns to the pool only if it is drained and large enough."""
        try:
            pipe = self._idle.pop()
        except IndexError:
            pipe = Pipe()
        try:
            yield pipe
        finally:
            if pipe.pending == 0 and pipe.is_useful and len(self._idle) < self._max_idle:
                self._idle.append(pipe)
            else:
                pipe.close()

    def close(self) -> None:
        """Close the idle pipes."""
        while self._idle:
            self._idle.pop().close()

    def __del__(self) -> None:
        """Avoid leaking descriptors if `close` was never called."""
        self.close()
