"""The sources of one of containerd's requests, as the swarm engine decides them in its `Fetch`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import trio

from spegel_gossip.interfaces.routing import FetchLeasedError, Peer
from spegel_gossip.interfaces.transfer import SlotYieldedError
from spegel_gossip.routing.swarm.fetch import Ending, Fetch
from spegel_gossip.routing.swarm.pieces import Offer
from spegel_gossip.transfer.holder import HolderFailedError, Reason
from spegel_gossip.transfer.holders import Holders, T
from spegel_gossip.transfer.links import PeerLink
from spegel_gossip.transfer.peers import BUSY_RETRY_INTERVAL

if TYPE_CHECKING:
    from spegel_gossip.transfer.swarm import Swarm


class Reader(Holders):
    """Reads pieces, or names the holder to stream from. The engine decides how long a request waits.

    If no owner responds, it is a plain `Holders`.
    """

    def __init__(self, fetch: Fetch, swarm: Swarm) -> None:
        super().__init__(fetch.digest, swarm.peers)
        self.size = fetch.size
        self._fetch = fetch
        self._swarm = swarm
        self._engine = swarm.engine
        self._links: dict[str, PeerLink] = {}
        self._stream: tuple[str, Callable[[], None]] | None = None
        self._retry_at: dict[str, float] = {}
        self._wakeup = trio.lowlevel.ParkingLot()
        self._is_closed = False

    @property
    def is_overloaded(self) -> bool:
        return self._engine.bypass.is_busy

    # The request's task.

    async def next_source(self, offset: int) -> Peer | bytes:
        fetch = self._fetch
        if not self._is_closed:
            self._engine.delivered(fetch, offset)
            fetch.is_blocked = False
            self._send_wants()
        while not self._is_closed:
            if fetch.ending is None and (data := self._bytes_at(offset)):
                fetch.is_blocked = True
                return data
            if fetch.ending is Ending.SEARCH:
                self.close(offset)
            elif fetch.ending is Ending.STEP_ASIDE:
                raise SlotYieldedError(self.digest, self.size)
            elif fetch.ending is Ending.REGISTRY:
                if not fetch.has_bytes:
                    self._engine.announced(fetch)
                raise self.failure() if self.attempts else FetchLeasedError(self.digest)
            elif fetch.window is None and (holder := next(iter(self._ready_sources()), None)) is not None:
                return holder
            else:
                await self._wakeup.park()
        return await super().next_holder()

    def _bytes_at(self, offset: int) -> bytes:
        """Return what has arrived of the piece at `offset`. On a slow link, all of it can take a minute."""
        if (window := self._fetch.window) is None:
            return b""
        piece, skipped = divmod(offset, window.layout.piece_size)
        if piece in window.pieces:
            return window.pieces[piece][skipped:]
        if (link := self._link_ahead_of(offset)) is None:
            return b""
        self._peers.suspects.record_sender(self.digest, link.peer.name)
        return b"".join(link.arrived)[skipped:]

    def _link_ahead_of(self, offset: int) -> PeerLink | None:
        """Return a link that has brought the byte at `offset`, in a piece that is still under way."""
        for link in self._links.values():
            piece, skipped = divmod(offset, link.window.layout.piece_size)
            if link.state.taking == piece and sum(map(len, link.arrived)) > skipped:
                return link
        return None

    async def next_holder(self) -> Peer:
        holder = await self.next_source(self._fetch.start)
        assert isinstance(holder, Peer), "a manifest is never read in pieces"  # noqa: S101
        return holder

    async def attempt(self, peer: Peer, request: Callable[[Peer, float], Awaitable[T]]) -> T | None:
        with trio.CancelScope() as scope:
            self.streaming(peer, None if self._is_closed else scope.cancel)
            try:
                return await super().attempt(peer, request)
            finally:
                self.streaming(peer, None)
        return None

    def failed(self, peer: Peer, failure: HolderFailedError) -> bool:
        may_retry = super().failed(peer, failure)
        if failure.reason is Reason.REROUTED:
            del self.attempts[peer.name]
        elif may_retry:
            self._retry_at[peer.name] = trio.current_time() + BUSY_RETRY_INTERVAL
        elif not self._is_closed:
            now = trio.current_time()
            self._engine.source_failed(self._fetch, peer.name, now, is_final=failure.reason.is_final)
            self._swarm.flush()
        return may_retry

    def streaming(self, peer: Peer, interrupt: Callable[[], None] | None) -> None:
        self._stream = None if interrupt is None else (peer.name, interrupt)
        self._fetch.awaited = None

    def on_stream(self, count: int, *, is_waiting: bool) -> None:
        if self._stream is not None and not self._is_closed:
            self._fetch.is_blocked = not is_waiting
            awaited = self._stream[0] if is_waiting else None
            self._engine.streamed(self._fetch, count, trio.current_time(), awaited=awaited)

    def close(self, offset: int) -> None:
        if not self._is_closed:
            self._is_closed = True
            for link in self._links.values():
                link.close()
            self._engine.delivered(self._fetch, offset)
            self._swarm.end(self._fetch)

    # The swarm's task, and those of the links.

    def follow(self) -> None:
        """Open and close connections so that they match the request's sources, and wake the request."""
        fetch, now = self._fetch, trio.current_time()
        ready = {} if fetch.ending else {peer.name: peer for peer in self._ready_sources()}
        is_finishing = fetch.offset >= fetch.size
        if self._stream is not None and not is_finishing and (fetch.window or self._stream[0] not in ready):
            self._stream[1]()
        for name, link in list(self._links.items()):
            if name not in ready or link.window is not fetch.window:
                self._links.pop(name).close()
            else:
                link.check(now, self._engine.is_silent)
        for name, peer in ready.items():
            if fetch.window is not None and name not in self._links:
                link = self._links[name] = PeerLink(peer, self.digest, fetch.window, self._peers)
                self._swarm.start_soon(self._read_link, link)
        self._send_wants()
        if fetch.ending or fetch.window is None or self._link_ahead_of(fetch.offset):
            self._wakeup.unpark()

    def _ready_sources(self) -> list[Peer]:
        now = trio.current_time()
        names = () if self._engine.bypass.is_paused else self._fetch.sources
        peers = (self._swarm.find_peer(name) for name in names if self._retry_at.get(name, now) <= now)
        return [peer for peer in peers if peer is not None]

    async def _read_link(self, link: PeerLink) -> None:
        try:
            await link.run(self._send_wants, self._on_bytes, self._on_offer)
        except HolderFailedError as exc:
            if self._links.get(link.peer.name) is link and not self._is_closed:
                del self._links[link.peer.name]
                self.failed(link.peer, exc)
                self._send_wants()

    def _on_bytes(self, count: int) -> None:
        self._engine.received(self._fetch, count, trio.current_time())

    def _on_offer(self, link: PeerLink, offer: Offer, data: bytes) -> None:
        fetch, window = self._fetch, link.window
        if window.receive(link.state, offer, data, trio.current_time()):
            is_partial = offer.have.bit_count() < window.layout.count
            self._peers.received(self.digest, link.peer, len(data), is_partial=is_partial)
            self._swarm.uploads.tell_readers(self.digest)
            if offer.sent == fetch.offset // window.layout.piece_size:
                self._wakeup.unpark()
        self._send_wants()

    def _send_wants(self) -> None:
        for link, want in self._engine.wants(self._fetch, trio.current_time()):
            self._links[link.source].send(want)
