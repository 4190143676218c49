"""The sources of a request outside the swarm: the peers with a complete copy, one after another."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

import trio

from spegel_gossip.interfaces.routing import AllHoldersFailedError, Peer, RoutingError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.transfer.holder import HolderFailedError
from spegel_gossip.transfer.peers import BUSY_RETRY_INTERVAL, Peers

MIN_TIMEOUT_FRACTION: Final = 0.125

T = TypeVar("T")


class Holders:
    """Chooses the next holder for one request. `Reader` chooses among the swarm's sources instead."""

    def __init__(self, digest: Digest, peers: Peers) -> None:
        self.digest = digest
        self.size = 0
        """The blob's size according to the directory or containerd, or 0 if unknown."""

        self.attempts: dict[str, str] = {}
        """Why each peer failed."""

        self._peers = peers
        self._suspects = peers.suspects.of(digest)
        self._untried: list[Peer] = []
        self._busy: dict[str, Peer] = {}
        self._lost = 0.0
        self._search = trio.CancelScope()

    @property
    def must_verify(self) -> bool:
        """Whether a holder must check its copy first, because the last download of the blob was corrupt."""
        return bool(self._suspects)

    @property
    def is_overloaded(self) -> bool:
        """Whether this node is known to be short of CPU. Only the swarm measures that."""
        return False

    async def first(self, request: Callable[[Peer, float], Awaitable[T]]) -> tuple[Peer, T]:
        """Call `request` with a holder and a timeout until it raises no `HolderFailedError`.

        Raises:
            RoutingError: no peer has the blob, the lookup got no response, or every holder failed.
        """
        with self.searching():
            while True:
                peer = await self.next_holder()
                if (result := await self.attempt(peer, request)) is not None:
                    return peer, result

    @contextmanager
    def searching(self) -> Iterator[None]:
        """Limit the time until a source delivers. It runs from the first call of `next_holder`."""
        with trio.CancelScope() as self._search:
            yield
        if self._search.cancelled_caught:
            raise self.failure(f"no peer started sending within {self._peers.config.search_timeout:g} s")

    async def attempt(self, peer: Peer, request: Callable[[Peer, float], Awaitable[T]]) -> T | None:
        """Call `request` once. Time lost on earlier holders shortens its timeout, which bounds the total."""
        config, started_at = self._peers.config, trio.current_time()
        timeout = max(
            config.first_byte_timeout - self._lost / 2, config.first_byte_timeout * MIN_TIMEOUT_FRACTION
        )
        is_patient = self.must_verify or peer.name in self.attempts
        try:
            result = await request(peer, config.search_timeout / 2 if is_patient else timeout)
        except HolderFailedError as exc:
            self._lost += trio.current_time() - started_at
            self.failed(peer, exc)
            return None
        self._lost = 0.0
        return result

    async def next_source(self, offset: int) -> Peer | bytes:  # noqa: ARG002 - a holder has every offset
        """Return the holder from which to stream the blob from `offset`, or the bytes at that offset."""
        return await self.next_holder()

    async def next_holder(self) -> Peer:
        self._search.deadline = min(
            self._search.deadline, trio.current_time() + self._peers.config.search_timeout
        )
        if not self._untried and len(self.attempts) < self._peers.config.max_sources:
            self._untried = await self._look_up()
        if self._untried and len(self.attempts) < self._peers.config.max_sources:
            return self._untried.pop(0)
        if not self._busy:
            raise self.failure()
        await trio.sleep(BUSY_RETRY_INTERVAL)
        return self._busy.pop(next(iter(self._busy)))

    def failed(self, peer: Peer, failure: HolderFailedError) -> bool:
        """Record a peer's failure, and return whether the peer will be tried again."""
        self.attempts[peer.name] = str(failure)
        if may_retry := self._peers.failed(self.digest, peer.name, failure, is_overloaded=self.is_overloaded):
            self._busy[peer.name] = peer
        return may_retry

    def failure(self, *more: str) -> AllHoldersFailedError:
        return AllHoldersFailedError(
            self.digest, [*(f"{name}: {why}" for name, why in self.attempts.items()), *more]
        )

    def streaming(self, peer: Peer, interrupt: Callable[[], None] | None) -> None:
        """Record that a stream from `peer` has begun, with the means to end it, or has ended (None)."""

    def on_stream(self, count: int, *, is_waiting: bool) -> None:
        """Record that a stream has brought `count` more bytes, and whether it now waits for the peer."""

    def close(self, offset: int) -> None:
        """Record that the request has ended at `offset`."""

    async def _look_up(self) -> list[Peer]:
        """Return the holders that have not been tried. A blob spreads, so a second lookup may find more."""
        try:
            found = await self._peers.router.lookup(self.digest)
        except RoutingError:
            if not self.attempts:
                raise
            return []
        self.size = self.size or found.size
        untried = [peer for peer in found.holders if peer.name not in self.attempts]
        if trusted := [peer for peer in untried if peer.name not in self._suspects]:
            return trusted
        suspects = [peer for peer in untried if not self._suspects[peer.name]]
        if suspects and not await self._peers.registry_serves(self.digest):
            return suspects
        self.attempts |= {peer.name: "the peer may have sent corrupt data for this blob" for peer in untried}
        return []
