"""Tracks the routing requests that are waiting for a response, and schedules their retries."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field

import trio

Step = Callable[[float], float | None]
"""A request's retry callback. It takes the current time, and returns its next deadline or None when done."""


@dataclass(slots=True)
class _Entry:
    step: Step
    deadline: float = math.inf
    done: trio.Event = field(default_factory=trio.Event)


class PendingRequests:
    """The requests that are waiting for a response, each with a retry callback and a deadline."""

    def __init__(self, wake_driver: Callable[[], None]) -> None:
        self._wake_driver = wake_driver
        self._entries: dict[Hashable, _Entry] = {}

    async def wait(self, key: Hashable, step: Step) -> None:
        """Register a request under `key`, and wait until it is done.

        `step` is the request's retry callback. It returns the time at which to call it again, or None when
        the request is done. It is also called once at the start, and on each `advance(key)`.
        """
        entry = self._entries[key] = _Entry(step)
        try:
            self.advance(key)
            self._wake_driver()
            await entry.done.wait()
        finally:
            del self._entries[key]

    def advance(self, key: Hashable) -> None:
        """Call a request's retry callback now, if the request is still pending."""
        entry = self._entries.get(key)
        if entry is not None and not entry.done.is_set():
            deadline = entry.step(trio.current_time())
            entry.deadline = math.inf if deadline is None else deadline
            if deadline is None:
                entry.done.set()

    def next_timer_at(self) -> float:
        """Return the earliest time at which a pending request's retry callback is due."""
        return min((entry.deadline for entry in self._entries.values()), default=math.inf)

    def handle_timer(self, now: float) -> None:
        """Call the retry callback of each request whose deadline has passed."""
        for key, entry in self._entries.items():
            if entry.deadline <= now:
                self.advance(key)
