"""Virtual time for tests that use loopback sockets, worker threads or blocking sleeps."""

import math

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

IDLE_SECONDS = 0.002
"""Real seconds without an event after which the process is idle. Loopback delivers as the sender writes."""


def install_clock(monkeypatch):
    """Give `trio.run` a clock that stands still while a task, a socket or a worker thread has work.

    It then jumps to the next timer, so a busy machine causes no timeout. It does not wait for other
    processes, or for threads that trio has not started.
    """
    clock, run_sync, threads = MockClock(autojump_threshold=IDLE_SECONDS), trio.to_thread.run_sync, 0

    async def run_in_no_time(*arguments, **options):
        nonlocal threads
        threads += 1
        clock.autojump_threshold = math.inf
        try:
            return await run_sync(*arguments, **options)
        finally:
            threads -= 1
            if not threads:
                clock.autojump_threshold = IDLE_SECONDS

    monkeypatch.setattr(trio.to_thread, "run_sync", run_in_no_time)
    # pytest-trio would pass the clock on only if it were the test's own argument.
    monkeypatch.setattr(trio._core._run, "SystemClock", lambda: clock)
    return clock


async def settle():
    """Wait until all work has ended that waits for no timer. The test must use `virtual_time`."""
    await wait_all_tasks_blocked(IDLE_SECONDS)
    while trio.lowlevel.current_clock().autojump_threshold == math.inf:  # A thread is still working.
        await wait_all_tasks_blocked(IDLE_SECONDS)


class SleepingTime:
    """Replaces the module `time` for code without an event loop. Time passes only while that code sleeps."""

    def __init__(self, on_sleep=lambda: None):
        self._now, self._on_sleep = 0.0, on_sleep

    def monotonic(self):
        return self._now

    def sleep(self, seconds):
        self._now += seconds
        self._on_sleep()
