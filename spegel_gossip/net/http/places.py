"""Limits the number of connections, evicts idle ones and detects client disconnects.

Without eviction, keep-alive connections or clients that never send a request could fill the limit and lock
out new clients.
"""

from __future__ import annotations

import select
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import trio

STALL_GRACE: Final = 1.0
"""Seconds that a connection may be stalled before it can be evicted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """A server's connection limit and idle timeouts."""

    max_connections: int = 512
    """At this limit, a new connection evicts an idle or stalled one, or is refused."""

    first_timeout: float = 5.0
    """Seconds allowed for the first request's headers. Also the interval at which timeouts are checked."""

    idle_timeout: float = 75.0
    """Seconds allowed between a response and the end of the next request's headers."""


class Place:
    """One connection's share of the limit. Evicting the connection cancels `scope`."""

    __slots__ = ("_places", "_waiting", "is_silent", "scope", "was_served")

    def __init__(self, places: Places) -> None:
        self.scope = trio.CancelScope()
        self.is_silent = True
        """Whether no request is in progress."""

        self.was_served = False
        """Whether the connection has ever sent a request."""

        self._places = places
        self._waiting = places.strangers

    def begin_silence(self) -> None:
        self.is_silent = True
        self._waiting = self._places.known if self.was_served else self._places.strangers
        self._waiting[self] = trio.current_time()

    def end_silence(self) -> None:
        self.is_silent = False
        self.was_served = True
        self._waiting.pop(self, None)

    @contextmanager
    def stalling(self) -> Iterator[None]:
        """Mark the connection as blocked on its client in the middle of a request."""
        self._waiting = self._places.stalled
        self._waiting[self] = trio.current_time()
        try:
            yield
        finally:
            self._waiting.pop(self, None)


class Places:
    """Tracks one server's connections. Each table lists the longest-waiting connection first."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._taken = 0
        self.strangers: dict[Place, float] = {}
        self.known: dict[Place, float] = {}
        self.stalled: dict[Place, float] = {}

    def take(self) -> Place:
        self._taken += 1
        return Place(self)

    def give_back(self, place: Place) -> None:
        self._taken -= 1
        for waiting in (self.strangers, self.known, self.stalled):
            waiting.pop(place, None)

    @property
    def is_full(self) -> bool:
        """Whether the connection limit is reached."""
        return self._taken >= self._limits.max_connections

    def displace(self) -> bool:
        """Evict one connection, or return False if all are active.

        Connections that never sent a request go first, then idle keep-alive ones, then stalled ones. Within
        each group the oldest goes first, since a new client may just be about to send.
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
        """Close all connections that have no request in progress."""
        for waiting in (self.strangers, self.known):
            for place in list(waiting):
                _hang_up(place, waiting)

    async def run(self) -> None:
        """Close connections that exceed their idle timeout, until cancelled."""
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
    # Remove it now, so that the next eviction does not pick it again while it closes.
    del waiting[place]
    place.scope.cancel()


LOOK_INTERVAL: Final = 0.25
"""Seconds between checks for disconnected clients. Little work is wasted in that time."""


class Presence:
    """Cancels work whose client has disconnected."""

    def __init__(self) -> None:
        self._waiting: dict[int, trio.CancelScope] = {}
        self._has_any = trio.Event()

    @contextmanager
    def needed(self, fd: int) -> Iterator[trio.CancelScope]:
        """Return a scope that is cancelled when the client closes socket `fd`."""
        with trio.CancelScope() as scope:
            self._waiting[fd] = scope
            self._has_any.set()
            try:
                yield scope
            finally:
                del self._waiting[fd]

    async def run(self) -> None:
        """Poll the watched sockets until cancelled."""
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
