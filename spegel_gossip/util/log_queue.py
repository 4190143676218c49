"""A standard error stream that never blocks or fails, whatever its reader does."""

import atexit
import io
import os
import select
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from prometheus_client import Counter

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

DROPPED = Counter(
    "spegel_gossip_log_lines_dropped",
    "Log lines lost because standard error was closed or was read too slowly.",
)

MAX_QUEUED_BYTES: Final = 1 << 20

EXIT_TIMEOUT: Final = 2.0
"""Seconds for which an exiting process waits for the reader to make progress."""


class LogQueue(io.RawIOBase):
    """Passes writes to a descriptor through a thread, and drops those that do not fit in the queue.

    `O_NONBLOCK` would not do: it has no effect on files, and it changes the stream for other processes.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._changed = threading.Condition()
        self._has_writer = False

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def fileno(self) -> int:
        return self._descriptor

    def write(self, data: ReadableBuffer) -> int:
        text = bytes(data)
        with self._changed:
            if self._queued_bytes + len(text) > MAX_QUEUED_BYTES:
                DROPPED.inc(text.count(b"\n"))
            else:
                self._queue.append(text)
                self._queued_bytes += len(text)
                self._changed.notify_all()
            if not self._has_writer:
                with suppress(RuntimeError):  # No thread is available, so the next write tries again.
                    threading.Thread(target=self._write_forever, name="log", daemon=True).start()
                    self._has_writer = True
        return len(text)

    def drain(self) -> None:
        """Wait until the queue is empty, or its reader has stalled."""
        with self._changed:
            while self._queue and not self._has_writer:
                self._send(self._queue.popleft())
            while self._queue and self._changed.wait(EXIT_TIMEOUT):
                pass

    def _write_forever(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                count, text = len(self._queue), b"".join(self._queue)
            self._send(text)
            with self._changed:
                for _ in range(count):
                    self._queued_bytes -= len(self._queue.popleft())
                self._changed.notify_all()

    def _send(self, text: bytes) -> None:
        try:
            while text:
                try:
                    text = text[os.write(self._descriptor, text) :]
                except BlockingIOError:
                    select.select([], [self._descriptor], [])
        except OSError:
            DROPPED.inc(text.count(b"\n"))


def queue_stderr() -> None:
    """Put a `LogQueue` behind `sys.stderr`, which also covers warnings and the traceback of a crash."""
    if (original := sys.__stderr__) is not None and sys.stderr is original:
        queue = LogQueue(original.fileno())
        sys.stderr = io.TextIOWrapper(
            io.BufferedWriter(queue), original.encoding, original.errors, line_buffering=True
        )
        atexit.register(queue.drain)
