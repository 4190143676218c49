"""Runs the downloads that must outlast a request. One that a client's timeout ends would be repeated."""

import math
from collections.abc import Awaitable, Callable

import trio


class Background:
    def __init__(self) -> None:
        # Each caller has a limit on its own tasks.
        self._tasks, self._queued = trio.open_memory_channel[Callable[[], Awaitable[object]]](math.inf)

    def start_soon(self, task: Callable[[], Awaitable[object]]) -> None:
        self._tasks.send_nowait(task)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for task in self._queued:
                nursery.start_soon(task)
