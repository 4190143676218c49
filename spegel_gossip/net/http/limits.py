"""Limits the number of connections, evicts idle ones and detects client disconnects.

Without eviction, keep-alive connections or clients that never send a request could fill the limit and lock
out new clients.
"""

import select
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.util.wakeups import sleep_until_beat

STALL_GRACE: Final = 1.0
"""Seconds that a client may stall a request before its connection may be closed to make room for another."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """A server's connection limit and idle timeouts."""

    max_connections: int = 512
    """Maximum number of open connections.

    At the limit, an idle or stalled connection is closed to make room. If there is none, the new connection
    is refused.
    """

    max_unused: int = 256
    """Maximum number of connections that have sent no request yet. At the limit, the oldest is closed.

    Anyone can begin a TLS handshake, for which OpenSSL sets aside up to 160 KiB on the client's word.
    """

    first_request_timeout: float = 5.0
    """Seconds allowed for the first request's headers. Also the interval at which timeouts are checked."""

    idle_timeout: float = 75.0
    """Seconds allowed between a response and the end of the next request's headers."""


class Permit:
    """One connection's slot in the server's connection limit. Evicting the connection cancels `scope`."""

    __slots__ = ("_limiter", "_waiting", "is_idle", "scope", "was_served")

    def __init__(self, limiter: ConnectionLimiter) -> None:
        self.scope = trio.CancelScope()
        self.is_idle = True
        """Whether no request is in progress."""

        self.was_served = False
        """Whether the connection has ever sent a request."""

        self._limiter = limiter
        self._waiting = limiter.unused

    def mark_idle(self) -> None:
        self.is_idle = True
        self._waiting = self._limiter.idle if self.was_served else self._limiter.unused
        self._waiting[self] = trio.current_time()

    def mark_active(self) -> None:
        self.is_idle = False
        self.was_served = True
        self._waiting.pop(self, None)

    @contextmanager
    def stalling(self) -> Iterator[None]:
        """Mark the connection as stalled while the `with` block waits for the client to send or read data."""
        self._waiting = self._limiter.stalled
        self._waiting[self] = trio.current_time()
        try:
            yield
        finally:
            self._waiting.pop(self, None)


class ConnectionLimiter:
    """Enforces a server's connection limit and idle timeouts.

    Waiting connections are in one of three tables: `unused` (no request yet), `idle` (between requests) or
    `stalled` (waiting for the client during a request). Each table maps a connection to the time at which it
    started waiting, oldest first.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._taken = 0
        self._has_any = trio.lowlevel.ParkingLot()
        self.unused: dict[Permit, float] = {}
        self.idle: dict[Permit, float] = {}
        self.stalled: dict[Permit, float] = {}

    def acquire(self) -> Permit:
        if len(self.unused) >= self._limits.max_unused:
            _close(next(iter(self.unused)), self.unused)
        self._taken += 1
        self._has_any.unpark()
        return Permit(self)

    def release(self, permit: Permit) -> None:
        self._taken -= 1
        for waiting in (self.unused, self.idle, self.stalled):
            waiting.pop(permit, None)

    @property
    def is_full(self) -> bool:
        """Whether the connection limit is reached."""
        return self._taken >= self._limits.max_connections

    def evict(self) -> bool:
        """Evict one connection, or return False if all are active.

        Connections that never sent a request go first, then idle keep-alive ones, then stalled ones. Within
        each group the oldest goes first, since a new client may just be about to send.
        """
        now = trio.current_time()
        for waiting, grace in ((self.unused, 0.0), (self.idle, 0.0), (self.stalled, STALL_GRACE)):
            for permit, since in waiting.items():
                if since + grace > now:
                    break
                _close(permit, waiting)
                return True
        return False

    def close_idle(self) -> None:
        """Close all connections that have no request in progress."""
        for waiting in (self.unused, self.idle):
            for permit in list(waiting):
                _close(permit, waiting)

    async def run(self) -> None:
        """Close connections that exceed their idle timeout, until cancelled."""
        while True:
            if not self._taken:
                await self._has_any.park()
            await sleep_until_beat(self._limits.first_request_timeout)
            now = trio.current_time()
            for waiting, timeout in (
                (self.unused, self._limits.first_request_timeout),
                (self.idle, self._limits.idle_timeout),
            ):
                for permit in [permit for permit, since in waiting.items() if since + timeout <= now]:
                    _close(permit, waiting)


def _close(permit: Permit, waiting: dict[Permit, float]) -> None:
    # Remove the permit now, so that the next eviction does not pick the connection again while it closes.
    del waiting[permit]
    permit.scope.cancel()


POLL_INTERVAL: Final = 0.25
"""Seconds between checks for disconnected clients, whose requests are then cancelled."""


class DisconnectWatcher:
    """Cancels work whose client has disconnected."""

    def __init__(self) -> None:
        self._waiting: dict[int, trio.CancelScope] = {}
        self._has_any = trio.lowlevel.ParkingLot()

    @contextmanager
    def watching(self, fd: int) -> Iterator[trio.CancelScope]:
        """Return a scope that is cancelled when the client closes socket `fd`."""
        with trio.CancelScope() as scope:
            self._waiting[fd] = scope
            self._has_any.unpark()
            try:
                yield scope
            finally:
                del self._waiting[fd]

    async def run(self) -> None:
        """Poll the watched sockets until cancelled."""
        while True:
            if not self._waiting:
                await self._has_any.park()
            await trio.sleep(POLL_INTERVAL)
            poller = select.poll()
            for fd in self._waiting:
                poller.register(fd, select.POLLRDHUP)
            for fd, _ in poller.poll(0):
                self._waiting[fd].cancel()
