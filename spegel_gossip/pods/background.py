"""Runs the downloads that must outlast a request. One that a client's timeout ends would be repeated."""

import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager

import trio


class Background:
    def __init__(self, measuring_cpu: Callable[[], AbstractContextManager[None]]) -> None:
        self._measuring_cpu = measuring_cpu
        # Each caller has a limit on its own tasks.
        self._tasks, self._queued = trio.open_memory_channel[Callable[[], Awaitable[object]]](math.inf)

    def start_soon(self, task: Callable[[], Awaitable[object]]) -> None:
        self._tasks.send_nowait(task)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for task in self._queued:
                nursery.start_soon(self._run, task)

    async def _run(self, task: Callable[[], Awaitable[object]]) -> None:
        with self._measuring_cpu():
            await task()
