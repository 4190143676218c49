"""Virtual time for trio, with timers for the network, CPU limits for mirrors, and simulated threads.

trio has no public way to seed its scheduler, hold a task back or replace its threads. This module makes all
uses of its internals.
"""

import contextvars
import heapq
import itertools
import math
import select
from contextlib import ExitStack, contextmanager
from unittest import mock

import trio
from greenlet import getcurrent, greenlet
from trio._core import _run as scheduler

from spegel_gossip.swarm.contention import CpuDelay

PROCESS = contextvars.ContextVar("process", default=None)

STEP_SECONDS = 200e-6
"""The CPU time that a mirror is charged each time that one of its tasks runs."""

BYTE_SECONDS = 10e-9
"""The CPU time that a mirror is charged for each byte that it sends or receives."""

QUOTA_PERIOD = 0.1
"""Linux enforces a CPU limit over this many seconds."""

_TICK = 1e-8
"""Time passes while tasks run, so that no duration is zero."""


class Clock(trio.abc.Clock, trio.abc.Instrument):
    """Jumps to the next deadline or timer once no task can run and no descriptor is ready."""

    def __init__(self):
        self.now = 0.0
        self._timers = []
        self._order = itertools.count()
        self._epoll = select.epoll()
        self._watchers = {}

    def run(self, main, seed):
        scheduler._r.seed(seed)
        with ExitStack() as stack:
            stack.enter_context(self._epoll)
            stack.enter_context(mock.patch.object(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", True))
            stack.enter_context(_ordered_by_age())
            stack.enter_context(mock.patch.object(trio.to_thread, "run_sync", _run_thread))
            stack.enter_context(mock.patch.object(trio.from_thread, "check_cancelled", return_value=None))
            return trio.run(main, clock=self, instruments=[self])

    def call_at(self, at, function, *arguments):
        heapq.heappush(self._timers, (at, next(self._order), function, arguments))

    def watch(self, sock, on_change):
        """Call `on_change` whenever a socket becomes readable or writable."""
        self._watchers[sock.fileno()] = on_change
        self._epoll.register(sock, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)

    def close(self, sock):
        self._watchers.pop(sock.fileno(), None)
        sock.close()

    def start_clock(self):
        runner = scheduler.GLOBAL_RUN_CONTEXT.runner
        self._runnable, self._trio_epoll = runner.runq, runner.io_manager._epoll.fileno()
        self._epoll.register(self._trio_epoll, select.EPOLLIN)

    def current_time(self):
        return self.now

    def deadline_to_sleep_time(self, deadline):
        """trio calls this when no task can run, and then polls its descriptors."""
        while not (self._poll() or self._runnable or self.now >= deadline):
            due_at = min(deadline, self._timers[0][0]) if self._timers else deadline
            assert due_at < math.inf, "all tasks wait for each other"
            self.now = max(self.now, due_at)
            while self._timers and self._timers[0][0] <= self.now:
                _, _, function, arguments = heapq.heappop(self._timers)
                function(*arguments)
        return 0

    def _poll(self):
        """Serve the watched sockets, and return whether one of trio's own descriptors is ready."""
        while ready := self._epoll.poll(0, 64):
            if len(ready) == 1 and ready[0][0] == self._trio_epoll:
                return True
            for descriptor, _ in ready:
                if on_change := self._watchers.get(descriptor):
                    on_change()
        return False

    def task_scheduled(self, task):
        self.now += _TICK
        process = task.context.get(PROCESS)
        if process is not None and process.is_restricted and not process.admit(task):
            self._runnable.pop()

    def resume(self, tasks):
        self._runnable.extend(tasks)


class _OrderedSet(dict):
    add, remove = dict.setdefault, dict.pop


@contextmanager
def _ordered_by_age():
    """Make trio wake tasks in an order that does not depend on memory addresses, which differ in each run.

    The order matters under a CPU limit, because the first tasks use up the quota.
    """
    first_task, deadlines = [], itertools.count()
    finish_status = scheduler.CancelStatus.__attrs_post_init__

    def hash_of(task):
        if not first_task:
            first_task.append(task._counter)
        return task._counter - first_task[0]

    def keep_nested_scopes_in_order(status):
        status._children = _OrderedSet()
        finish_status(status)

    def number_deadline(_scope):
        """Replace `id`, with which trio breaks a tie between deadlines."""
        return next(deadlines)

    with (
        mock.patch.object(scheduler.Task, "__hash__", hash_of),
        mock.patch.object(scheduler.CancelStatus, "__attrs_post_init__", keep_nested_scopes_in_order),
        mock.patch.object(scheduler, "id", number_deadline, create=True),
    ):
        yield


class Process:
    """The tasks of one mirror, which can be frozen or held to a share of a CPU."""

    def __init__(self, clock, cpu=None):
        self._clock, self._cpu = clock, cpu
        self._freezes = 0
        self._held = []
        self._period = 0
        self._used = 0.0
        self.is_restricted = cpu is not None
        self._held_at = self._waited = 0.0

    def delay(self):
        """Return what the kernel would count. A limit's share of it is left out, as is a freeze."""
        return CpuDelay(waiting=self._waited, throttled=0.0)

    @contextmanager
    def preempted(self):
        """Give the CPU to other programs. The mirror waits for it from when one of its tasks could run."""
        began_at = self._clock.now
        self.freeze()
        try:
            yield
        finally:
            if self._held:
                self._waited += self._clock.now - max(began_at, self._held_at)
            self.thaw()

    def charge(self, seconds):
        if self._cpu is not None:
            self._refill()
            self._used += seconds

    def admit(self, task):
        """Return whether a task may run now. If not, it is resumed later."""
        if not (self._held or self._freezes or self._is_throttled()):
            self.charge(STEP_SECONDS)
            return True
        if not (self._held or self._freezes):
            self._clock.call_at((self._period + 1) * QUOTA_PERIOD, self._release)
        if not self._held:
            self._held_at = self._clock.now
        self._held.append(task)
        return False

    def freeze(self):
        self._freezes, self.is_restricted = self._freezes + 1, True

    def thaw(self):
        self._freezes = max(0, self._freezes - 1)
        self._release()

    def lift_limits(self):
        self._cpu, self._freezes = None, 0
        self._release()

    def _is_throttled(self):
        if self._cpu is None:
            return False
        self._refill()
        return self._used >= self._cpu * QUOTA_PERIOD

    def _refill(self):
        period = int(self._clock.now / QUOTA_PERIOD + 1e-6)
        self._used = max(0.0, self._used - (period - self._period) * self._cpu * QUOTA_PERIOD)
        self._period = period

    def _release(self):
        held, self._held = self._held, []
        self._clock.resume([task for task in held if self.admit(task)])


def block_on(wait, *arguments):
    """Block a simulated worker thread until the async function `wait` returns."""
    return getcurrent().parent.switch(wait, arguments)


async def _run_thread(function, *arguments, abandon_on_cancel=False, **_options):
    await trio.lowlevel.checkpoint()
    thread = greenlet(function)
    thread.gr_context = contextvars.copy_context()
    try:
        result = thread.switch(*arguments)
        while not thread.dead:
            wait, arguments = result
            with trio.CancelScope(shield=not abandon_on_cancel):
                value = await wait(*arguments)
            result = thread.switch(value)
    finally:
        if not thread.dead:
            thread.throw()
    return result
