"""Callbacks for the few components that must call each other, so that one is built before its collaborator.

The earlier component takes a signal as an ordinary constructor argument, and the later one is connected to
it. A call before that does nothing.
"""

from collections.abc import Awaitable, Callable

import trio


class Signal[**Arguments]:
    def __init__(self) -> None:
        self._receivers: list[Callable[Arguments, object]] = []

    def connect(self, receiver: Callable[Arguments, object]) -> None:
        self._receivers.append(receiver)

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        for receiver in self._receivers:
            receiver(*args, **kwargs)


class AsyncSignal[**Arguments]:
    def __init__(self) -> None:
        self._receivers: list[Callable[Arguments, Awaitable[object]]] = []

    def connect(self, receiver: Callable[Arguments, Awaitable[object]]) -> None:
        self._receivers.append(receiver)

    async def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        if not self._receivers:
            await trio.lowlevel.checkpoint()
        for receiver in self._receivers:
            await receiver(*args, **kwargs)
