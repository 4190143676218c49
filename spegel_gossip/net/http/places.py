"""Who may stay connected: a bounded number of places, and whom to hang up on when a newcomer needs one.

Clients keep connections, and strangers who say nothing cost nobody anything but the place. If either
could fill all places, the next client would find none.
"""

from __future__ import annotations

import select
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import trio

STALL_GRACE: Final = 1.0
"""Seconds for which a client may take nothing of its answer before its place is given to another."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """How many connections there may be, and for how long each may be silent."""

    max_connections: int = 512
    """Connections at a time; one more takes the place of one that only waits, if there is any."""

    first_timeout: float = 5.0
    """Seconds for the first request's head, twice as many at the most: then the place is free again."""

    idle_timeout: float = 75.0
    """Seconds between two requests, up to the end of the second one's head."""


class Place:
    """One connection's. While it waits for its client, `scope` may be cancelled and the place taken away."""

    __slots__ = ("_places", "_waiting", "is_silent", "scope", "was_served")

    def __init__(self, places: Places) -> None:
        self.scope = trio.CancelScope()
        self.is_silent = True
        """Whether nothing was asked that is not answered."""

        self.was_served = False
        """Whether anything was asked on this connection."""

        self._places = places
        self._waiting = places.strangers

    def begin_silence(self) -> None:
        """Take in that a request is waited for."""
        self.is_silent = True
        self._waiting = self._places.known if self.was_served else self._places.strangers
        self._waiting[self] = trio.current_time()

    def end_silence(self) -> None:
        """Take in that there is one."""
        self.is_silent = False
        self.was_served = True
        self._waiting.pop(self, None)

    @contextmanager
    def stalling(self) -> Iterator[None]:
        """Say that the client takes nothing of its answer, or sends nothing of its request, meanwhile."""
        self._waiting = self._places.stalled
        self._waiting[self] = trio.current_time()
        try:
            yield
        finally:
            self._waiting.pop(self, None)


class Places:
    """All places of one server. Each table has the one that waits for longest in front."""

    def __init__(self, limits: Limits) -> None:
        """Start with all of them free."""
        self._limits = limits
        self._taken = 0
        self.strangers: dict[Place, float] = {}
        self.known: dict[Place, float] = {}
        self.stalled: dict[Place, float] = {}

    def take(self) -> Place:
        """Return a place; whoever has it gives it back."""
        self._taken += 1
        return Place(self)

    def give_back(self, place: Place) -> None:
        """Free a place."""
        self._taken -= 1
        for waiting in (self.strangers, self.known, self.stalled):
            waiting.pop(place, None)

    @property
    def is_full(self) -> bool:
        """Whether a newcomer needs somebody's place."""
        return self._taken >= self._limits.max_connections

    def displace(self) -> bool:
        """Hang up on the one that waits for longest; return False if all are being served.

        Those who never asked go first, and of them the one that came first: the last to come may
        only not have had the time. Then those who asked before, then those who do not read.
        """
        now = trio.current_time()
        for waiting, grace in ((self.strangers, 0.0), (self.known, 0.0), (self.stalled, STALL_GRACE)):
            for place, since in waiting.items():
                if since + grace > now:
                    break
                _hang_up(place, waiting)
                return True
        return False

    def displace_silent(self) -> None:
        """Hang up on all who ask nothing."""
        for waiting in (self.strangers, self.known):
            for place in list(waiting):
                _hang_up(place, waiting)

    async def run(self) -> None:
        """Hang up on whoever is silent for too long, until cancelled."""
        while True:
            await trio.sleep(self._limits.first_timeout)
            now = trio.current_time()
            for waiting, timeout in (
                (self.strangers, self._limits.first_timeout),
                (self.known, self._limits.idle_timeout),
            ):
                for place in [place for place, since in waiting.items() if since + timeout <= now]:
                    _hang_up(place, waiting)


def _hang_up(place: Place, waiting: dict[Place, float]) -> None:
    # At once out of the table: until it has ended another place may be needed.
    del waiting[place]
    place.scope.cancel()


LOOK_INTERVAL: Final = 0.25
"""Seconds between two looks; a search for nobody costs other nodes answers, but not many in this time."""


class Presence:
    """Cancels what is done for clients that closed."""

    def __init__(self) -> None:
        """Watch nobody yet."""
        self._waiting: dict[int, trio.CancelScope] = {}
        self._has_any = trio.Event()

    @contextmanager
    def needed(self, fd: int) -> Iterator[trio.CancelScope]:
        """Cancel the work inside when the client whose socket this is closes."""
        with trio.CancelScope() as scope:
            self._waiting[fd] = scope
            self._has_any.set()
            try:
                yield scope
            finally:
                del self._waiting[fd]

    async def run(self) -> None:
        """Look, as long as anybody waits, until cancelled."""
        while True:
            await self._has_any.wait()
            await trio.sleep(LOOK_INTERVAL)
            poller = select.poll()
            for fd in self._waiting:
                poller.register(fd, select.POLLRDHUP)
            for fd, _ in poller.poll(0):
                self._waiting[fd].cancel()
            if not self._waiting:
                self._has_any = trio.Event()
