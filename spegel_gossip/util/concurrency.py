"""A bounded worker pool."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from itertools import chain, islice
from typing import TypeVar

import trio

from spegel_gossip.errors import SpegelGossipError

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


async def map_concurrently(
    work: Callable[[_Item], Awaitable[_Result]], items: Iterable[_Item], *, limit: int
) -> list[_Result]:
    """Apply `work` to the items, at most `limit` at a time, and return the results in order.

    An item is taken only when a worker is free. The first `SpegelGossipError` cancels the remaining work, and
    is raised without an exception group.
    """
    pending = enumerate(items)
    results: dict[int, _Result] = {}
    failures: list[SpegelGossipError] = []

    async def worker(first: tuple[int, _Item]) -> None:
        try:
            for number, item in chain([first], pending):
                results[number] = await work(item)
        except SpegelGossipError as exc:
            failures.append(exc)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for first in islice(pending, limit):
            nursery.start_soon(worker, first)
    if failures:
        raise failures[0]
    return [results[number] for number in range(len(results))]
