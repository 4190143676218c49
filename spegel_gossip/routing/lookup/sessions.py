"""Implementations of `SourceSession`, which selects the peers to try for one blob download.

`HolderSession` tries each peer that has the whole blob once. `SwarmSession` is for containerd's downloads. It
asks the blob's ring owner for one peer at a time, and that peer may itself still be downloading the blob.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable

import trio

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import (
    ContentNotFoundError,
    ContentStore,
    ContentStoreError,
    PartialStatus,
)
from spegel_gossip.interfaces.routing import (
    Holders,
    OwnersUnreachableError,
    Peer,
    Purpose,
    Router,
    RoutingError,
)
from spegel_gossip.interfaces.transfer import SlotYieldedError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.interface import Assignment, BlobQuery, FetchRouter
from spegel_gossip.routing.swarm.request import Fault, SwarmRequest
from spegel_gossip.swim.names import name_hash


class HolderSessions:
    """Creates download sessions that read only from peers that have the whole blob."""

    def __init__(self, router: Router) -> None:
        self._router = router

    async def open(self, query: BlobQuery) -> HolderSession:
        return HolderSession(self._router, query)


class SwarmSessions(HolderSessions):
    """Opens a `SwarmSession` for a blob that containerd is downloading, and otherwise a `HolderSession`."""

    def __init__(
        self,
        router: Router,
        driver: FetchRouter,
        store: ContentStore,
        *,
        is_read: Callable[[Digest], bool] = lambda _digest: False,
        fallback_registry: Callable[[Digest], str | None] = lambda _digest: None,
    ) -> None:
        """Create the session factory.

        Args:
            router: finds the peers that have a whole blob
            driver: asks a blob's ring owner which peer to download from
            store: reports the progress of containerd's downloads
            is_read: returns whether a peer is currently downloading a blob from the local node
            fallback_registry: returns the upstream registry to use if a blob's peers are slow, if any
        """
        super().__init__(router)
        self.driver = driver
        self.store = store
        self.is_read = is_read
        self.fallback_registry = fallback_registry

    async def open(self, query: BlobQuery) -> HolderSession:
        if query.purpose is Purpose.FETCH:
            status, is_readable = await self._ingest_of(query.digest)
            if status is not None:
                request = SwarmRequest(
                    query.digest, offset=status.offset, total=status.total, can_serve_partial=is_readable
                )
                return SwarmSession(self._router, query, self, request)
        return await super().open(query)

    async def _ingest_of(self, digest: Digest) -> tuple[PartialStatus | None, bool]:
        """Return containerd's download progress for a blob, and whether the partial file can be read."""
        try:
            ingest = await self.store.open_partial(digest)
        except ContentNotFoundError:
            return self.store.partials().get(digest), False
        except ContentStoreError:
            return None, False
        try:
            return ingest.poll(), True
        finally:
            await ingest.aclose()


class HolderSession:
    """A `SourceSession` that tries the peers that have the whole blob, best first."""

    def __init__(self, router: Router, query: BlobQuery) -> None:
        self.size = 0
        self._router = router
        self._query = query
        self._untried: OrderedDict[str, Peer] = OrderedDict()
        self._tried: set[str] = set()

    async def next(self, offset: int) -> Assignment | None:  # noqa: ARG002 - a complete copy has every offset
        if sum(not self._query.is_banned(name) for name in self._tried) >= self._query.max_holders:
            return None
        peer = await self._next_peer()
        return None if peer is None else Assignment(peer)

    def failed(self, source: Assignment, fault: Fault) -> None:
        is_complete = source.partial is None
        if fault is Fault.UNREACHABLE or (is_complete and fault is Fault.SILENT):
            self._router.report_unreachable(source.peer.name)
        elif fault is Fault.MISSING:
            self._router.report_miss(self._query.digest, source.peer.name)

    def transferred(self, peer: Peer, *, moved_bytes: int, seconds: float) -> None:
        self._router.report_transfer(peer.name, moved_bytes=moved_bytes, seconds=seconds)

    def requeue(self, peer: Peer) -> None:
        self._tried.discard(peer.name)
        self._untried[peer.name] = peer
        self._untried.move_to_end(peer.name, last=False)

    async def begin(self, fetch_first_byte: Callable[[], Awaitable[None]]) -> None:
        await fetch_first_byte()

    def must_end_midway(self) -> bool:
        return False

    def clear_failure(self, peer: Peer) -> None:
        pass

    def on_interrupt(self, interrupt: Callable[[], None]) -> None:
        pass

    def report_waiting(self, *, for_client: bool) -> None:
        pass

    def timed_out(self) -> None:
        pass

    def close(self, *, is_abandoned: bool) -> None:
        pass

    async def _next_peer(self) -> Peer | None:
        if not self._untried:
            # A blob spreads while it is fetched, so a second lookup may find new holders.
            try:
                found = await self._look_up()
            except RoutingError:
                if not self._tried:
                    raise
                return None
            self.size = self.size or found.size
            self._untried.update((peer.name, peer) for peer in found.holders if peer.name not in self._tried)
        if not self._untried:
            return None
        name, peer = self._untried.popitem(last=False)
        self._tried.add(name)
        return peer

    async def _look_up(self) -> Holders:
        query = self._query
        # One owner returns only a sample of the holders, so all owners are asked after a ban.
        purpose = Purpose.SEARCH if any(map(query.is_banned, self._tried)) else query.purpose
        return await self._router.lookup(query.digest, purpose)


class SwarmSession(HolderSession):
    """A `SourceSession` that asks the blob's ring owner which peer to download from.

    containerd runs only a few downloads at once. The session may therefore end the response to containerd
    early, so that containerd can start downloading a more urgent blob.
    """

    def __init__(self, router: Router, query: BlobQuery, swarm: SwarmSessions, request: SwarmRequest) -> None:
        super().__init__(router, query)
        self._swarm = swarm
        self._node = swarm.driver.node
        self._request = request

    async def next(self, offset: int) -> Assignment | None:
        request = self._request
        request.offset = max(offset, request.offset)
        peer = await self._next_peer()
        if peer is None:
            return None
        source = request.source
        if source is None:
            return Assignment(peer)
        self._node.steering.attached(request, source, trio.current_time())
        return (
            Assignment(peer)
            if source.stall_timeout is None
            else Assignment(peer, source, request.trickle_detector)
        )

    def failed(self, source: Assignment, fault: Fault) -> None:
        self._request.source_failed(source.peer.name, fault)
        super().failed(source, fault)

    def clear_failure(self, peer: Peer) -> None:
        self._request.failed.pop(name_hash(peer.name), None)

    async def begin(self, fetch_first_byte: Callable[[], Awaitable[None]]) -> None:
        if not self._total():
            await fetch_first_byte()
        else:
            self._node.watch_slot(self._request, trio.current_time())
            if not await finishes_first(fetch_first_byte, self._wait_until_slot_is_needed):
                raise SlotYieldedError(self._request.digest, self._total())
        self._node.first_byte_received(self._request)

    def must_end_midway(self) -> bool:
        is_read = self._swarm.is_read(self._request.digest)
        return self._node.must_end_midway(self._request, trio.current_time(), is_read=is_read)

    def on_interrupt(self, interrupt: Callable[[], None]) -> None:
        self._request.interrupt = interrupt

    def report_waiting(self, *, for_client: bool) -> None:
        self._request.is_blocked = for_client

    def timed_out(self) -> None:
        if self._total() and self._node.slots.may_yield(self._request.digest, trio.current_time()):
            raise SlotYieldedError(self._request.digest, self._total())

    def close(self, *, is_abandoned: bool) -> None:
        self._node.steering.detached(self._request)
        if is_abandoned:
            self._swarm.driver.request_aborted(self._request.digest)

    def _total(self) -> int:
        # containerd writes the size after it creates the ingest, so the first read may have missed it.
        status = None if self._request.total else self._swarm.store.partials().get(self._request.digest)
        return self._request.total if status is None else status.total

    async def _look_up(self) -> Holders:
        request = self._request
        request.source = None
        self._node.steering.detached(request)
        request.total = self._total()
        request.registry = self._swarm.fallback_registry(request.digest)
        try:
            found = await self._swarm.driver.find(request)
        except OwnersUnreachableError:
            return await super()._look_up()
        self._tried.difference_update(peer.name for peer in found.holders)
        return found

    async def _wait_until_slot_is_needed(self) -> None:
        while True:
            await trio.sleep_until(self._request.check_at)
            if self._node.must_yield(self._request, trio.current_time()):
                return


async def finishes_first(begin: Callable[[], Awaitable[None]], wait: Callable[[], Awaitable[None]]) -> bool:
    """Run `begin` and `wait` concurrently until one finishes, and return whether `begin` completed.

    If both finish, the result is True, so that the caller can close any resource that `begin` opened.

    Raises:
        SpegelGossipError: propagated from `begin`.
    """
    has_begun = False
    failure: SpegelGossipError | None = None
    async with trio.open_nursery() as nursery:

        async def watch() -> None:
            await wait()
            nursery.cancel_scope.cancel()

        nursery.start_soon(watch)
        try:
            await begin()
            has_begun = True
        except SpegelGossipError as exc:
            failure = exc
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return has_begun
