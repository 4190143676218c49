"""The pipes through which bytes pass from one descriptor to another, without passing through Python."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from collections.abc import Iterator

SPLICE_FLAGS = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK

UNSUPPORTED_ERRNOS = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM})
"""What splice says when it cannot be used at all."""

PIPE_SIZES = (1 << 20, 256 << 10)
"""Bytes asked for, in turn. Beyond 64 MiB of pipes per user F_SETPIPE_SZ answers EPERM."""

USEFUL_SIZE = 64 << 10
"""Bytes below which a pipe costs more than it saves. Beyond its pages per user the kernel gives 8 KiB."""

MAX_IDLE_PIPES = 16
"""Drained pipes kept: 16 MiB at most, and only of address space while they are empty."""


class Pipe:
    """One pipe; `pending` bytes lie in it."""

    def __init__(self) -> None:
        """Open it, as large as the kernel lets us."""
        self.reader, self.writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self.pending = 0
        for size in PIPE_SIZES:
            with contextlib.suppress(OSError):
                fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, size)
                break
        self.capacity = fcntl.fcntl(self.writer, fcntl.F_GETPIPE_SZ)

    @property
    def is_useful(self) -> bool:
        """Whether it is large enough to be faster than other ways."""
        return self.capacity >= USEFUL_SIZE

    def close(self) -> None:
        """Close both ends, with whatever lies between them."""
        os.close(self.reader)
        os.close(self.writer)


class PipePool:
    """The idle pipes of one pump."""

    def __init__(self, *, max_idle: int = MAX_IDLE_PIPES) -> None:
        """Start empty; pipes are made when they are needed."""
        self._idle: list[Pipe] = []
        self._max_idle = max_idle

    @contextlib.contextmanager
    def lend(self) -> Iterator[Pipe]:
        """Lend an empty pipe; it is kept only if it is empty again, and no small one."""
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
        """Close them also where nobody said so: descriptors are few."""
        self.close()
