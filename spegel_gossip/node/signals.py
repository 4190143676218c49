"""Callbacks for the few components that must call each other, so that one is built before its collaborator.

The earlier component takes a signal as an ordinary constructor argument, and the later one is connected to
it. A call before that does nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, ParamSpec

import trio

_Arguments = ParamSpec("_Arguments")


class Signal(Generic[_Arguments]):
    def __init__(self) -> None:
        self._receivers: list[Callable[_Arguments, object]] = []

    def connect(self, receiver: Callable[_Arguments, object]) -> None:
        self._receivers.append(receiver)

    def __call__(self, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> None:
        for receiver in self._receivers:
            receiver(*args, **kwargs)


class AsyncSignal(Generic[_Arguments]):
    def __init__(self) -> None:
        self._receivers: list[Callable[_Arguments, Awaitable[object]]] = []

    def connect(self, receiver: Callable[_Arguments, Awaitable[object]]) -> None:
        self._receivers.append(receiver)

    async def __call__(self, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> None:
        if not self._receivers:
            await trio.lowlevel.checkpoint()
        for receiver in self._receivers:
            await receiver(*args, **kwargs)
