"""A bounded worker pool, and the hook through which a node supervises the tasks within a component."""

from collections.abc import Awaitable, Callable, Iterable
from itertools import chain, islice

import trio

from spegel_gossip.errors import one_failure

type Supervise = Callable[..., Awaitable[None]]
"""Runs a task, given its name in `node/tasks.py`, its function and its arguments."""


async def unsupervised(_name: str, run: Callable[..., Awaitable[object]], *args: object) -> None:
    await run(*args)


async def map_concurrently[Item, Result](
    work: Callable[[Item], Awaitable[Result]], items: Iterable[Item], *, limit: int
) -> list[Result]:
    """Apply `work` to the items, at most `limit` at a time, and return the results in order.

    An item is taken only when a worker is free. The first `SpegelGossipError` cancels the remaining work, and
    is raised without an exception group.
    """
    pending = enumerate(items)
    results: dict[int, Result] = {}

    async def worker(first: tuple[int, Item]) -> None:
        for number, item in chain([first], pending):
            results[number] = await work(item)

    with one_failure():
        async with trio.open_nursery() as nursery:
            for first in islice(pending, limit):
                nursery.start_soon(worker, first)
    return [results[number] for number in range(len(results))]
