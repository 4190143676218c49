"""Lets any number of commands or browsers share one poll of the cluster, and bounds their wait."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import structlog
import trio

from spegel_gossip.errors import SpegelGossipError

log = structlog.get_logger(__name__)

BACKGROUND_TIMEOUT: Final = 120.0
"""Seconds for a poll that nobody has to wait for."""

STALE_INTERVAL: Final = 30.0
"""Seconds for which a result is kept after it has expired, to be shown during the next poll."""


@dataclass(slots=True)
class _Round[Value]:
    wanted: trio.Event = field(default_factory=trio.Event)
    ended: trio.Event = field(default_factory=trio.Event)
    value: Value | None = None


class SharedPoll[Value]:
    """Polls on demand, in a task of its own, so that a poll completes even if its caller disconnects.

    A caller waits for about `timeout` seconds at most. If there is an earlier result, it then gets that, and
    the poll goes on. Otherwise the poll ends, with a partial result.
    """

    def __init__(
        self,
        poll: Callable[[float], Awaitable[Value]],
        *,
        timeout: float,
        interval: Callable[[], float] | None = None,
    ) -> None:
        """`poll` takes its deadline. A result lasts for `interval`; without one, none is kept."""
        self._poll, self._timeout, self._interval = poll, timeout, interval
        self._value: Value | None = None
        self._expires_at = -math.inf
        self._round: _Round[Value] = _Round()

    async def get(self) -> Value:
        value, current = self._value, self._round
        if value is None or trio.current_time() >= self._expires_at:
            current.wanted.set()
            with trio.move_on_after(math.inf if value is None else self._timeout):
                await current.ended.wait()
                value = current.value
        if value is None:
            raise SpegelGossipError("polling the cluster failed; see the node's log")
        return value

    async def run(self) -> None:
        while True:
            with trio.move_on_at(self._expires_at + STALE_INTERVAL) as idle:
                await self._round.wanted.wait()
            if idle.cancelled_caught:
                self._value = None
                await self._round.wanted.wait()
            await self._refresh()

    async def _refresh(self) -> None:
        is_awaited = self._value is None
        deadline = trio.current_time() + (self._timeout if is_awaited else BACKGROUND_TIMEOUT)
        try:
            self._round.value = await self._poll(deadline)
        except Exception:  # A bug in diagnostics must not stop the mirror.
            log.exception("unhandled exception while polling the cluster")
        if self._interval is not None:
            self._value, now = self._round.value, trio.current_time()
            was_cut_short = is_awaited and now >= deadline and self._value is not None
            self._expires_at = now if was_cut_short else now + self._interval()
        self._round.ended.set()
        self._round = _Round()
