"""Whom to ask next for one blob: holders that the router names, each once, or sources in the swarm.

An owner in the swarm names one source at a time, and may name it again.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

import structlog
import trio

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.interface import (
    AllHoldersFailedError,
    FetchRouter,
    Holders,
    OwnersUnreachableError,
    Peer,
    Purpose,
    Router,
    RoutingError,
)
from spegel_gossip.routing.swarm.owner import SILENCE_TIMEOUT
from spegel_gossip.routing.swarm.request import Drip, Fault, Source, SwarmRequest
from spegel_gossip.stores.content import ContentNotFoundError, ContentStore, ContentStoreError, PartialStatus
from spegel_gossip.swim.names import name_hash
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.holder import TROUBLES, HolderFailedError, Reason, TailRequest, fault_of
from spegel_gossip.transfer.interface import SlotYieldedError
from spegel_gossip.transfer.ranges import OpenBlob

log = structlog.get_logger(__name__)

LEAST_PATIENCE: Final = 0.125
"""Of the usual time for a first byte: what a holder gets at least, after many that were silent."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Candidate:
    """A holder whose turn it is."""

    peer: Peer
    first_byte_timeout: float
    stall_timeout: float
    """Seconds without a byte after which it is given up, once it has begun."""

    growing: Source | None = None
    """What its owner said of it, where it is still receiving the blob itself."""

    drip: Drip | None = None
    """What this request saw of such copies."""

    def tail_request(self, offset: int) -> TailRequest | None:
        """Return what to tell it of this node, where it is still receiving."""
        return None if self.growing is None else TailRequest(offset, self.growing.stamp)


class Sources:
    """The holders of one blob during one request, in the router's order."""

    def __init__(
        self,
        router: Router,
        digest: Digest,
        purpose: Purpose,
        *,
        config: TransferConfig,
        is_banned: Callable[[Digest, str], bool],
        blob: OpenBlob | None = None,
        swarm: SwarmLookup | None = None,
    ) -> None:
        """Ask nobody yet.

        Args:
            router: names the holders
            digest: the blob
            purpose: of the lookup
            config: how many are tried, and for how long
            is_banned: says of a holder that it is not to be asked for this blob
            blob: the streams of the blob, to share the lookup and the holders with
            swarm: where containerd itself has an ingest open: names growing sources too
        """
        self.digest = digest
        self.size = 0
        """Bytes of the blob as the directory has it; 0 if it does not know, or was not asked yet."""

        self.attempts: list[str] = []
        """What each holder given up met, as `AllHoldersFailedError` tells it."""

        self.swarm = swarm
        self._router = router
        self._purpose = purpose
        self._config = config
        self._is_banned = is_banned
        self._blob = blob or OpenBlob()
        self._waiting: OrderedDict[str, Peer] = OrderedDict()
        self._tried: set[str] = set()
        self._found_at = -math.inf
        self._lost = 0.0
        """Seconds spent on holders that sent nothing, since the last one that did."""

    async def first(
        self, ask: Callable[[Candidate], Awaitable[T]], *, offset: int = 0
    ) -> tuple[Candidate, T]:
        """Ask one holder after the other, and return the first that gives, with what it gave.

        Args:
            ask: one of them; raises HolderFailedError where the next one is to be asked
            offset: from which byte on

        Raises:
            RoutingError: nobody has it, nobody could be asked, or every holder failed.
        """
        if self.swarm is not None:  # lest its owner name one that is behind
            self.swarm.request.offset = max(offset, self.swarm.request.offset)
        while True:
            holder = await self._next()
            if self._is_banned(self.digest, holder.peer.name):
                reason = "banned, bytes it sent of this blob may have been wrong"
                self._give_up(holder, HolderFailedError(Reason.BANNED, reason))
                continue
            asked_at = trio.current_time()
            try:
                given = await ask(holder)
            except HolderFailedError as exc:
                self._lost += trio.current_time() - asked_at
                self._give_up(holder, exc)
            else:
                self._lost = 0.0
                return holder, given

    def ended(
        self, holder: Candidate, failure: HolderFailedError | None, *, moved_bytes: int, seconds: float
    ) -> None:
        """Take in what a holder sent, and why it was given up if it was."""
        if failure is not None:
            self._give_up(holder, failure)
        if failure is None or failure.reason is not Reason.STALLED:
            # A transfer says that its holder works, so there is none of one that fell silent.
            self._router.report_transfer(holder.peer.name, moved_bytes=moved_bytes, seconds=seconds)

    def put_back(self, peer: Peer) -> None:
        """Have a holder that gave what it was asked for tried again, before all others."""
        self._tried.discard(peer.name)
        self._waiting[peer.name] = peer
        self._waiting.move_to_end(peer.name, last=False)

    def avoid(self, peer: Peer) -> None:
        """Have an owner that names one source to each asker name another than this one, for now."""
        if self.swarm is not None:
            self.swarm.request.left(peer.name, Fault.USELESS)

    def avoid_no_more(self, peer: Peer) -> None:
        """Take back `avoid`: there is no other."""
        if self.swarm is not None:
            self.swarm.request.failed.pop(name_hash(peer.name), None)

    def _give_up(self, holder: Candidate, failure: HolderFailedError) -> None:
        """Note why a holder was given up, and tell the router what it should know."""
        name, reason = holder.peer.name, failure.reason
        self.attempts.append(f"{name}: {failure}")
        metrics.SOURCE_SWITCHES.labels(reason.value).inc()
        # The cause of a pull that is slow or cut; the other reasons are how nodes share their slots.
        say = log.info if reason in TROUBLES else log.debug
        say("holder given up", digest=str(self.digest), holder=name, reason=str(failure))
        is_whole = holder.growing is None
        if self.swarm is not None:  # its owner hears of it
            self.swarm.request.left(name, fault_of(reason, is_growing=not is_whole))
        if reason is Reason.UNREACHABLE or (is_whole and reason is Reason.STALLED):
            self._router.report_unreachable(name)
        elif is_whole and reason is Reason.MISS:
            self._router.report_miss(self.digest, name)

    async def _next(self) -> Candidate:
        """Return the next holder, looking up again when the list is used up.

        A blob spreads while it is fetched, so a second lookup may name holders that
        the first did not know.

        Raises:
            RoutingError: the very first lookup raised it, or there is no holder left to try.
        """
        asked = sum(not self._is_banned(self.digest, name) for name in self._tried)
        may_try = self.swarm is not None or asked < self._config.max_sources
        if may_try and not self._waiting:
            try:
                await self._find_more()
            except RoutingError:
                if not self._tried:
                    raise
        if not may_try or not self._waiting:
            raise AllHoldersFailedError(self.digest, self.attempts)
        # Of those that serve the fewest of this blob's streams, the first in the router's order.
        name = min(self._waiting, key=self._blob.loads().__getitem__)
        self._tried.add(name)
        peer, swarm = self._waiting.pop(name), self.swarm
        if swarm is not None and (source := swarm.request.source) is not None and source.patience is not None:
            # After the silence timeout its owner knows whether it lives, and may name it again.
            return Candidate(peer, SILENCE_TIMEOUT, source.patience, source, swarm.request.drip)
        usual = self._config.first_byte_timeout
        # Half of what those before it left.
        patience = max(usual - self._lost / 2, usual * LEAST_PATIENCE)
        return Candidate(peer, patience, self._config.stall_timeout)

    async def _find_more(self) -> None:
        found = await self._look_up()
        self._found_at = trio.current_time()
        self.size = self.size or found.size
        # An owner in the swarm that names somebody again has weighed what we said of it.
        is_weighed = self.swarm is not None and self.swarm.request.source is not None
        for peer in found.holders:
            if peer.name not in self._tried or is_weighed:
                self._waiting[peer.name] = peer

    async def _look_up(self) -> Holders:
        # An owner names some of many holders, so where one of them is banned all owners are asked.
        has_banned = any(self._is_banned(self.digest, name) for name in self._tried)
        purpose = Purpose.SEARCH if has_banned else self._purpose
        look_up = partial(self._router.lookup, self.digest, purpose)
        if self.swarm is None:
            return await self._blob.find(look_up, after=self._found_at)
        self.swarm.request.source = None  # what was said of it need not hold for who is found now
        if len(self._blob.members) > 1:
            # One range of several takes its share from each whole copy; only without any it waits in line.
            with suppress(RoutingError):
                found = await self._blob.find(look_up, after=self._found_at)
                if any(peer.name not in self._tried for peer in found.holders):
                    return found
        try:
            return await self.swarm.find_source()
        except OwnersUnreachableError:
            return await look_up()


class SwarmLookups:
    """The way into the swarm for all requests; each has a `SwarmLookup`."""

    def __init__(
        self,
        router: FetchRouter,
        store: ContentStore,
        *,
        is_read: Callable[[Digest], bool] = lambda _digest: False,
    ) -> None:
        """Take what knows the owners, what knows the ingests, and whether another node reads a blob here."""
        self.router = router
        self.store = store
        self.is_read = is_read

    async def for_ingest(self, digest: Digest, start: int) -> SwarmLookup | None:
        """Return the lookups of a request for a blob that containerd ingests, None for any other.

        Nobody is asked yet: this only looks whether there is an ingest.
        """
        status, is_readable = await self._ingest_of(digest)
        if status is None:
            return None
        offset = max(start, status.offset)
        return SwarmLookup(
            self, SwarmRequest(digest, offset=offset, total=status.total, can_serve_partial=is_readable)
        )

    async def _ingest_of(self, digest: Digest) -> tuple[PartialStatus | None, bool]:
        """Return how far containerd's own ingest of a blob is, and whether others could read it."""
        try:
            partial = await self.store.open_partial(digest)
        except ContentNotFoundError:
            return self.store.partials().get(digest), False
        except ContentStoreError:
            return None, False
        try:
            return partial.poll(), True
        finally:
            await partial.aclose()


class SwarmLookup:
    """The lookups of one request in the swarm, and when it gives its download slot back."""

    def __init__(self, swarm: SwarmLookups, request: SwarmRequest) -> None:
        self.request = request
        self._swarm = swarm
        self._node = swarm.router.node

    @property
    def total(self) -> int:
        """Bytes of the blob as containerd has it; 0 if it does not know."""
        # containerd writes it after the ingest's name: the first look may have come too early.
        status = None if self.request.total else self._swarm.store.partials().get(self.request.digest)
        return self.request.total if status is None else status.total

    async def find_source(self) -> Holders:
        """Return whom to read from.

        Raises:
            RoutingError: this node fetches it from upstream, or no owner answers.
            SlotYieldedError: nobody, since the slot is wanted; containerd asks again.
        """
        self.request.total = self.total
        return await self._swarm.router.find(self.request)

    async def begin(self, fetch_first_byte: Callable[[], Awaitable[None]], *, is_sole: bool) -> None:
        """Have the first byte fetched, unless another request needs the slot more.

        Raises:
            SlotYieldedError: it does; containerd asks again.
            SpegelGossipError: there is no first byte.
        """
        if not self.total:
            await fetch_first_byte()
            return
        # Of several ranges one may have stood in line before whatever another one made room for.
        self._node.watch_slot(self.request, trio.current_time(), is_sole=is_sole)
        if not await begins_first(fetch_first_byte, self._wait_until_slot_is_wanted):
            raise SlotYieldedError(self.request.digest, self.total)
        self._node.first_byte_received(self.request)

    async def _wait_until_slot_is_wanted(self) -> None:
        while True:
            await trio.sleep_until(self.request.check_at)
            if self._node.must_yield(self.request, trio.current_time()):
                return

    def may_yield(self) -> bool:
        """Return whether containerd bears one more answer without a byte, and count it."""
        return bool(self.total) and self._node.slots.may_yield(self.request.digest, trio.current_time())

    def must_end_midway(self, *, is_sole: bool) -> bool:
        """Return whether the answer, which has bytes, is to end in its middle."""
        is_read = self._swarm.is_read(self.request.digest)
        return self._node.must_end_midway(self.request, trio.current_time(), is_sole=is_sole, is_read=is_read)

    def left(self) -> None:
        """Take in that the blob's last request ended before the blob did."""
        self._swarm.router.left(self.request.digest)


async def begins_first(begin: Callable[[], Awaitable[None]], wait: Callable[[], Awaitable[None]]) -> bool:
    """Return True once `begin` has returned, or False if `wait` did before; the other one is cancelled.

    Where both have, it has begun: what was opened must be handed on, or nobody would close it.

    Raises:
        SpegelGossipError: `begin` raised it.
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
