"""Ways to sleep that wake the process less often.

A wake-up finds the processor's caches cold, and so costs several times as much as a typical periodic check.
"""

import trio


def next_beat(interval: float) -> float:
    """Return the next multiple of `interval` on trio's clock, which is up to `interval` seconds away."""
    now = trio.current_time()
    beat = round(now / interval)
    if beat * interval <= now:
        beat += 1
    return beat * interval


async def sleep_until_beat(interval: float) -> None:
    """Sleep until `next_beat`. All periodic checks with whole seconds then share one wake-up per second."""
    await trio.sleep_until(next_beat(interval))


class Alarm:
    """One task's sleep, whose end other tasks can move in either direction without waking it."""

    def __init__(self) -> None:
        self._scope = trio.CancelScope()

    @property
    def at(self) -> float:
        return self._scope.deadline

    async def sleep_until(self, at: float) -> None:
        """Sleep until `at`, or as later calls say. Earlier calls have no effect."""
        with trio.CancelScope(deadline=at) as self._scope:
            await trio.sleep_forever()

    def move_to(self, at: float) -> None:
        if at != self.at:
            self._scope.deadline = at

    def ring(self) -> None:
        self._scope.cancel()
