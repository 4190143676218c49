"""Reads one request from the sources that the swarm engine has put into its `Fetch`.

A source that fails goes to `Reading.source_failed`, which asks the blob's owner for new sources.
"""

from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from spegel_gossip.interfaces.routing import AllHoldersFailedError, FetchLeasedError, Peer
from spegel_gossip.interfaces.transfer import Buffers, SlotYieldedError
from spegel_gossip.swarm.node import SwarmNode
from spegel_gossip.swarm.pieces import Offer
from spegel_gossip.swarm.reading import Reading
from spegel_gossip.swarm.state import Ending, Failure, Fetch
from spegel_gossip.transfer.links import PeerLink
from spegel_gossip.transfer.peers import BUSY_RETRY_INTERVAL, Peers
from spegel_gossip.transfer.requests import HolderFailedError, StopReason
from spegel_gossip.transfer.sources import Sources
from spegel_gossip.transfer.uploads import Uploads


class Driver(Protocol):
    """What readers and `Following` need of `Swarm`."""

    engine: SwarmNode
    uploads: Uploads

    def start_soon(self, work: Callable[[PeerLink], Awaitable[None]], argument: PeerLink) -> None: ...
    def read(self, fetch: Fetch, engine: Reading, peers: Peers) -> Reader: ...
    def flush(self) -> None: ...
    def end(self, fetch: Fetch, engine: Reading) -> None: ...


class Reader(Sources):
    """Also a `PieceReceiver`: reads pieces, or names the holder to stream from."""

    def __init__(self, fetch: Fetch, driver: Driver, engine: Reading, peers: Peers) -> None:
        self.size = fetch.size
        self._fetch, self._digest, self._driver = fetch, fetch.digest, driver
        self._engine, self._peers = engine, peers
        self._links: dict[str, PeerLink] = {}
        self._stream: tuple[str, Callable[[], None]] | None = None
        self._attempts: dict[str, str] = {}
        self._retry_at: dict[str, float] = {}
        self._wakeup = trio.lowlevel.ParkingLot()
        self._has_begun = self._is_closed = False
        self._is_follower = engine is driver.engine.follower

    # The request's task.

    async def next_source(self, offset: int) -> Peer | Buffers:
        fetch = self._fetch
        self._engine.delivered(fetch, offset)
        while fetch.ending is None:
            if data := self._bytes_at(offset):
                return data
            self.send_wants()
            if fetch.window is None and (holders := self._ready_sources()):
                return holders[0]
            if self._owes_headers:
                self._has_begun = True
                return []
            await self._wakeup.park()
        if fetch.ending is Ending.STEP_ASIDE:
            raise SlotYieldedError(self._digest, self.size)
        if not (fetch.has_bytes or self._has_begun):
            self._engine.declined(fetch)
        if self._attempts:
            raise AllHoldersFailedError(self._digest, list(self._attempts.values()))
        raise FetchLeasedError(self._digest)

    @property
    def _owes_headers(self) -> bool:
        return self._fetch.has_early_headers and not self._has_begun

    def _bytes_at(self, offset: int) -> Buffers:
        """Return what has arrived from `offset` on. On a slow link, a whole piece can take a minute."""
        if (window := self._fetch.window) is None:
            return []
        piece, skipped = divmod(offset, window.layout.piece_size)
        if piece in window.pieces:
            first, *rest = window.pieces_from(piece)
            return [first[skipped:], *rest]
        for link in self._links.values():
            if link.state.arriving.first == piece and sum(map(len, link.arrived)) > skipped:
                self._peers.suspects.record_sender(self._digest, link.peer.name)
                return [memoryview(b"".join(link.arrived))[skipped:]]
        return []

    def streaming(self, peer: Peer, interrupt: Callable[[], None] | None) -> None:
        self._stream = None if interrupt is None else (peer.name, interrupt)

    def received(self, count: int) -> None:
        self._engine.received(self._fetch, count, is_streamed=True)

    def blocked(self, *, is_blocked: bool) -> None:
        self._engine.blocked(self._fetch, is_blocked=is_blocked)
        if is_blocked:  # pieces are wanted before each wait, when the window has moved furthest
            self.send_wants()

    def failed(self, peer: Peer, failure: HolderFailedError) -> None:
        may_retry, now = self._peers.failed(self._digest, peer.name, failure), trio.current_time()
        if failure.reason is StopReason.REROUTED:
            return
        self._attempts[peer.name] = f"{peer.name}: {failure}"
        self._retry_at[peer.name] = now + BUSY_RETRY_INTERVAL
        if not may_retry or self._is_follower:  # A follower looks elsewhere if its source is busy.
            self._engine.source_failed(self._fetch, peer.name, _kind_of(failure), now)
            self._driver.flush()

    def close(self, offset: int) -> None:
        if not self._is_closed:
            self._is_closed = True
            for link in self._links.values():
                link.close()
            self._engine.delivered(self._fetch, offset)
            self._driver.end(self._fetch, self._engine)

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
                link.check(now)
        for name, peer in ready.items():
            if fetch.window is not None and name not in self._links:
                link = PeerLink(peer, self._digest, fetch.window, self._peers, is_follower=self._is_follower)
                self._links[name] = link
                self._driver.start_soon(self._read_link, link)
        self.send_wants()
        has_bytes = any(link.arrived for link in self._links.values())
        if fetch.ending or fetch.window is None or has_bytes or self._owes_headers:
            self._wakeup.unpark()

    def _ready_sources(self) -> list[Peer]:
        now = trio.current_time()
        names = self._fetch.sources
        peers = (self._peers.router.peer(name) for name in names if self._retry_at.get(name, now) <= now)
        return [peer for peer in peers if peer is not None]

    async def _read_link(self, link: PeerLink) -> None:
        try:
            await link.run(self)
        except HolderFailedError as exc:
            if self._links.get(link.peer.name) is link and not self._is_closed:
                del self._links[link.peer.name]
                self.failed(link.peer, exc)
                self.send_wants()
        else:
            if self._links.get(link.peer.name) is link and not self._is_closed:
                del self._links[link.peer.name]
                self.follow()

    def on_bytes(self, count: int) -> None:
        self._engine.received(self._fetch, count, is_streamed=False)

    def on_pieces(self, link: PeerLink, offer: Offer, pieces: Buffers) -> None:
        window, size, now = link.window, link.window.layout.piece_size, trio.current_time()
        if count := sum(len(piece) for piece in pieces if window.add(link.state, piece, now)):
            is_partial = offer.have.bit_count() < window.layout.count
            self._peers.received(self._digest, link.peer, count, is_partial=is_partial)
            self._driver.uploads.tell_readers(self._digest)
            if self._fetch.offset // size in window.pieces:
                self._wakeup.unpark()

    def send_wants(self) -> None:
        for link, want in self._engine.wants(self._fetch, trio.current_time()):
            self._links[link.source].send(want)


def _kind_of(failure: HolderFailedError) -> Failure:
    if failure.reason.is_final:
        return Failure.FINAL
    return Failure.SILENT if failure.is_silence else Failure.BROKEN
