"""Exponential backoff and named timers."""

import heapq
from typing import Final

_MAX_DOUBLINGS: Final = 16
"""Maximum exponent of the backoff. Without a limit, days of failures would overflow a float."""


def backoff(failures: int, *, first: float, longest: float) -> float:
    """Return a retry delay that starts at `first` and doubles with each failure, up to `longest`."""
    return min(longest, first * 2.0 ** min(failures, _MAX_DOUBLINGS))


class Timers:
    """A set of named deadlines, with fast access to the earliest.

    Uses a heap with lazy deletion, because a thousand timers may be due within two seconds.
    """

    def __init__(self) -> None:
        self._at: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []

    def set(self, name: str, at: float) -> None:
        """Set or replace the deadline of `name`."""
        self._at[name] = at
        heapq.heappush(self._heap, (at, name))

    def set_earlier(self, name: str, at: float) -> None:
        """Set the deadline of `name` to `at`, unless an earlier deadline is already set."""
        if self._at.get(name, at) >= at:
            self.set(name, at)

    def clear(self, name: str) -> None:
        self._at.pop(name, None)

    def has(self, name: str) -> bool:
        return name in self._at

    def next_at(self) -> float | None:
        """Return the earliest deadline, or None if no timer is set."""
        while self._heap and self._at.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def due(self, now: float) -> list[str]:
        """Remove and return the names whose deadline has passed, earliest first."""
        names: list[str] = []
        while True:
            at = self.next_at()
            if at is None or at > now:
                return names
            _, name = heapq.heappop(self._heap)
            del self._at[name]
            names.append(name)
