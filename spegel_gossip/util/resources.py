"""Detects that the process is short of file descriptors or threads, and runs work in threads despite that.

Background work waits until a shortage is over. Requests must not wait, so servers shed them.
"""

import errno
import math
import os
import threading
from collections.abc import Callable
from typing import Final

import trio

SPARE_DESCRIPTORS: Final = 16
"""Descriptors that must be free to take on a request: enough for its file and its sources."""

SPARE_THREADS: Final = 4

CHECK_INTERVAL: Final = 0.25
"""Seconds for which a count of the free descriptors is reused."""

SHORTAGE_TTL: Final = 2.0
"""Seconds for which a shortage outlasts its latest evidence, so that the retry of a request is shed too."""

THREAD_TIMEOUT: Final = 0.5
"""Seconds of waiting for a thread that count as a shortage. Until then, a busy one may become free."""

THREAD_RETRY_INTERVAL: Final = 0.1

DESCRIPTORS: Final = "file descriptors"
THREADS: Final = "threads"
DISK_SPACE: Final = "disk space or inodes"

_RESOURCES: Final = {
    errno.EMFILE: DESCRIPTORS,
    errno.ENFILE: DESCRIPTORS,
    errno.ENOMEM: "memory",
    errno.ENOBUFS: "memory",
    errno.ENOSPC: DISK_SPACE,
    errno.EDQUOT: DISK_SPACE,
}


def missing_resource(exc: BaseException) -> str | None:
    """Return the resource whose lack caused an exception, or None if it has another cause."""
    if isinstance(exc, BaseExceptionGroup):
        found = [missing_resource(one) for one in exc.exceptions]
        return found[0] if all(found) else None
    if isinstance(exc, RuntimeError) and "can't start new thread" in str(exc):
        return THREADS
    return _RESOURCES.get(exc.errno or 0) if isinstance(exc, OSError) else None


class Shortage:
    """The process's latest shortage. Get it from `shortage()`."""

    def __init__(self) -> None:
        self.resource = ""
        self.seen_at = -math.inf
        self._checked_at = -math.inf
        self._starved = trio.lowlevel.ParkingLot()

    def record(self, resource: str) -> None:
        self.resource, self.seen_at = resource, trio.current_time()
        if resource == THREADS:
            self._starved.unpark_all()

    def is_acute(self) -> bool:
        now = trio.current_time()
        if now - self._checked_at >= CHECK_INTERVAL:
            self._checked_at = now
            if not _has_spare_descriptors():
                self.record(DESCRIPTORS)
        return now - self.seen_at < SHORTAGE_TTL

    async def wait_until_out_of_threads(self) -> None:
        await self._starved.park()


_SHORTAGE: Final = trio.lowlevel.RunVar[Shortage]("shortage")


def shortage() -> Shortage:
    try:
        return _SHORTAGE.get()
    except LookupError:
        _SHORTAGE.set(created := Shortage())
        return created


def _has_spare_descriptors() -> bool:
    opened: list[int] = []
    try:
        while len(opened) < SPARE_DESCRIPTORS:
            opened.append(os.eventfd(0))
    except OSError:
        return False
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return True


def has_spare_threads() -> bool:
    """Return whether a library could start a few threads of its own now."""
    done, started = threading.Event(), []
    try:
        for _ in range(SPARE_THREADS):
            (thread := threading.Thread(target=done.wait)).start()
            started.append(thread)
    except RuntimeError:
        return False
    finally:
        done.set()
        for thread in started:
            thread.join()
    return True


async def run_in_thread[*Arguments, Result](
    function: Callable[[*Arguments], Result],
    *args: *Arguments,
    limiter: trio.CapacityLimiter | None = None,
    abandon_on_cancel: bool = False,
) -> Result:
    """Like `trio.to_thread.run_sync`, but wait if the kernel refuses to create a thread."""
    has_started, waited = False, 0.0

    def work() -> Result:
        nonlocal has_started
        has_started = True
        return function(*args)

    while True:
        try:
            return await trio.to_thread.run_sync(work, limiter=limiter, abandon_on_cancel=abandon_on_cancel)
        except RuntimeError as exc:
            if has_started or not missing_resource(exc):
                raise
        if waited >= THREAD_TIMEOUT:
            shortage().record(THREADS)
        await trio.sleep(THREAD_RETRY_INTERVAL)
        waited += THREAD_RETRY_INTERVAL
