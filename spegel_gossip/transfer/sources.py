"""Requests a blob from one peer after another, and tells the router which peers succeeded or failed."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, MutableMapping
from dataclasses import dataclass
from typing import Final, TypeVar

import structlog
import trio

from spegel_gossip.interfaces.routing import AllHoldersFailedError, Peer
from spegel_gossip.routing.interface import Assignment, BlobQuery, SourceSession
from spegel_gossip.routing.swarm.rollout import SILENCE_TIMEOUT
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.holder import (
    UNEXPECTED_FAILURES,
    HolderFailedError,
    Reason,
    TailRequest,
    fault_of,
)

log = structlog.get_logger(__name__)

MIN_TIMEOUT_FRACTION: Final = 0.125
"""The shortest timeout for a peer's first byte, as a fraction of the configured `first_byte_timeout`.

A request tries peers one after another, and each failure shortens the timeout for the next peer.
"""

BUSY_RETRY_INTERVAL: Final = 0.25

_OVERLOAD_SYMPTOMS: Final = frozenset({Reason.BUSY, Reason.UNREACHABLE, Reason.STALLED})

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate(Assignment):
    """A peer to request a blob from, and the timeouts in seconds for that request."""

    first_byte_timeout: float
    stall_timeout: float

    def tail_request(self, offset: int) -> TailRequest | None:
        """Return this node's download progress, to send to a peer that is still downloading the blob too.

        The peer uses it to check that it is ahead of this node. Returns None if the peer has the whole blob.
        """
        return None if self.partial is None else TailRequest(offset, self.partial.stamp)


class Sources:
    """Tries the peers that can send a blob, one after another, for a single client request."""

    def __init__(
        self,
        session: SourceSession,
        query: BlobQuery,
        *,
        config: TransferConfig,
        active_at: MutableMapping[str, float],
    ) -> None:
        """Prepare to request a blob from the peers that `session` selects.

        `active_at` maps each peer's name to the time when the peer last sent data. All instances share it.
        """
        self.session = session
        self.digest = query.digest
        self.attempts: list[str] = []
        """One error message for each failed peer. They are reported together if every peer fails."""

        self._is_banned = query.is_banned
        self._config = config
        self._active_at = active_at
        self._received_at = -math.inf
        self._was_busy: set[str] = set()
        self._to_retry: dict[str, Peer] = {}
        self._lost = 0.0
        """Seconds spent on failed attempts since the last successful one. This shortens later timeouts."""

    async def first(
        self, request: Callable[[Candidate], Awaitable[T]], *, offset: int = 0
    ) -> tuple[Candidate, T]:
        """Call `request` with one peer after another until it succeeds, and return that peer and the result.

        `request` signals a failure by raising `HolderFailedError`. `offset` is the position in the blob at
        which the download starts.

        Raises:
            RoutingError: no peer has the blob, the lookup for peers got no response, or every peer failed.
        """
        while True:
            holder = await self._next(offset)
            requested_at = trio.current_time()
            try:
                result = await self._try(request, holder)
            except HolderFailedError as exc:
                self._lost += trio.current_time() - requested_at
                self._give_up(holder, exc)
            else:
                self._lost = 0.0
                self.received_from(holder)
                return holder, result

    def received_from(self, holder: Candidate) -> None:
        """Record that data has just arrived from the peer `holder`."""
        self._active_at[holder.peer.name] = self._received_at = trio.current_time()

    def ended(
        self, holder: Candidate, failure: HolderFailedError | None, *, moved_bytes: int, seconds: float
    ) -> None:
        """Record the end of a transfer, and its failure if there was one."""
        if failure is not None:
            self._give_up(holder, failure)
        if failure is None or failure.reason is not Reason.STALLED:
            # A stalled transfer is not reported, because a report marks the source as healthy.
            self.session.transferred(holder.peer, moved_bytes=moved_bytes, seconds=seconds)

    async def _try(self, request: Callable[[Candidate], Awaitable[T]], holder: Candidate) -> T:
        if self._is_banned(holder.peer.name):
            raise HolderFailedError(
                Reason.BANNED, "banned because the peer may have sent corrupt data for this blob"
            )
        with trio.CancelScope() as scope:
            self.session.on_interrupt(scope.cancel)
            return await request(holder)
        raise HolderFailedError(Reason.REROUTED, "the transfer was interrupted to switch to a faster source")

    def _give_up(self, holder: Candidate, failure: HolderFailedError) -> None:
        name, reason = holder.peer.name, failure.reason
        if reason in _OVERLOAD_SYMPTOMS and holder.partial is None and self._serves_others(name):
            reason, self._to_retry[name] = Reason.BUSY, holder.peer
            self._was_busy.add(name)
        if (attempt := f"{name}: {failure}") not in self.attempts:
            self.attempts.append(attempt)
        metrics.SOURCE_SWITCHES.labels(reason.value).inc()
        write = log.info if reason in UNEXPECTED_FAILURES else log.debug
        write(
            "stopped downloading a blob from a peer",
            digest=str(self.digest),
            holder=name,
            reason=str(failure),
        )
        self.session.failed(holder, fault_of(reason, is_growing=holder.partial is not None))

    def _serves_others(self, name: str) -> bool:
        """Return whether the peer `name` recently sent data for another of this node's requests.

        If it did, a timeout means that the peer is busy rather than down.
        """
        window = min(self._config.first_byte_timeout, self._config.stall_timeout) / 2
        return self._active_at.get(name, -math.inf) > max(self._received_at, trio.current_time() - window)

    async def _next(self, offset: int) -> Candidate:
        while (source := await self.session.next(offset)) is None:
            if not self._to_retry:
                raise AllHoldersFailedError(self.digest, self.attempts)
            await trio.sleep(BUSY_RETRY_INTERVAL)
            self.session.requeue(self._to_retry.popitem()[1])
        self._to_retry.pop(source.peer.name, None)
        first_byte, stall = self._timeouts(source)
        return Candidate(
            source.peer,
            source.partial,
            source.trickle_detector,
            first_byte_timeout=first_byte,
            stall_timeout=stall,
        )

    def _timeouts(self, source: Assignment) -> tuple[float, float]:
        config = self._config
        if source.partial is not None and source.partial.stall_timeout is not None:
            # After `SILENCE_TIMEOUT`, the blob's ring owner knows whether the source is alive.
            return SILENCE_TIMEOUT, source.partial.stall_timeout
        if source.peer.name in self._was_busy:
            return config.slow_timeout, config.slow_timeout
        usual = config.first_byte_timeout
        return max(usual - self._lost / 2, usual * MIN_TIMEOUT_FRACTION), config.stall_timeout
