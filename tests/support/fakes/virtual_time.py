"""Clocks that do not depend on the machine's load, for tests with sockets, threads or blocking sleeps."""

import math
import time
from unittest import mock

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

IDLE_SECONDS = 0.002
"""Real seconds without an event after which the process is idle. Loopback delivers as the sender writes."""

LONGEST_STEP = 0.02
"""The most seconds that `RunningClock` counts between two readings."""


class RunningClock(trio.abc.Clock):
    """Real time, less the pauses in which the process was stopped, collected garbage or waited for a CPU.

    A test's servers share its process, so they could not have responded during such a pause either.
    """

    def start_clock(self):
        self._now, self._read_at = 100_000.0, time.perf_counter()

    def current_time(self):
        before, self._read_at = self._read_at, time.perf_counter()
        self._now += min(self._read_at - before, LONGEST_STEP)
        return self._now

    def deadline_to_sleep_time(self, deadline):
        # An idle loop wakes up in time, so that its sleep does not look like a pause.
        return min(deadline - self.current_time(), LONGEST_STEP / 2)


@pytest.fixture(autouse=True)
def running_clock():
    """Make `RunningClock` the default of `trio.run`, in each suite whose conftest.py imports this fixture."""
    with mock.patch.object(trio._core._run, "SystemClock", RunningClock):
        yield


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
