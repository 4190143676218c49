"""Looks up a key: asks its ring owners, and as a last resort random other members."""

import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final

import trio

from spegel_gossip.interfaces.keys import Key, PackedKey, is_tag, pack_key
from spegel_gossip.interfaces.routing import SITE_RADIUS, NoHolderError, OwnersUnreachableError
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.hedged_lookup import HedgedLookup, LookupOutcome, query_order
from spegel_gossip.routing.directory.messages import KeyResult, LookupPurpose, Outgoing
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.routing.lookup.transport import Transport

MAX_PENDING_LOOKUPS: Final = 1_024
"""Maximum number of concurrent lookups. Further ones wait, since a dropped one could hide a tag's move."""

FALLBACK_TIMEOUT: Final = 0.25
"""Seconds beyond their distance for which the fallback lookup waits for random members."""

MAX_FALLBACK_MEMBERS: Final = 16
"""Maximum number of random members to query directly when none of a key's ring owners responds."""

_LOOKUPS = {
    (kind, outcome): metrics.LOOKUPS.labels(kind, outcome.value)
    for kind in ("digest", "tag")
    for outcome in LookupOutcome
}

_LOOKUP_SECONDS = {outcome: metrics.LOOKUP_SECONDS.labels(outcome.value) for outcome in LookupOutcome}


@dataclass(slots=True)
class _Query:
    """One lookup, which may send several requests."""

    key: PackedKey
    purpose: LookupPurpose
    receive: Callable[[str, KeyResult | None], None]
    """Takes a member's name and result. The result is None if the request could not be delivered."""

    sent: ExitStack = field(default_factory=ExitStack)
    """Forgets the requests when the lookup ends."""

    wakeup: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)


class DirectoryClient:
    def __init__(
        self, directory: Directory, transport: Transport, rng: random.Random, distance: Callable[[str], float]
    ) -> None:
        self._directory, self._transport, self._rng, self._distance = directory, transport, rng, distance
        self._in_flight: dict[int, tuple[_Query, Outgoing]] = {}
        self._turns = trio.Semaphore(MAX_PENDING_LOOKUPS)

    async def find(self, key: Key) -> KeyResult:
        """Look up which nodes have a blob or tag.

        The lookup is read-only, so any of the key's ring owners may respond.

        Raises:
            NoHolderError: no node has the blob or tag.
            OwnersUnreachableError: no ring owner responded.
        """
        packed, started_at = pack_key(key), trio.current_time()
        kind = "tag" if is_tag(packed) else "digest"
        answer, outcome = await self.query(packed)
        _LOOKUPS[kind, outcome].inc()
        _LOOKUP_SECONDS[outcome].observe(trio.current_time() - started_at)
        match outcome:
            case LookupOutcome.FOUND:
                return answer
            case LookupOutcome.NOT_FOUND:
                raise NoHolderError(key)
            case LookupOutcome.UNREACHABLE:
                raise OwnersUnreachableError(key)

    async def query(self, key: PackedKey) -> tuple[KeyResult, LookupOutcome]:
        """Look up any key. The result is empty unless the key was found."""
        answer, outcome = await self.query_live_owners(key)
        if outcome is LookupOutcome.UNREACHABLE and (found := await self._query_others(key)) is not None:
            return found, LookupOutcome.FOUND
        return answer, outcome

    async def query_live_owners(
        self, key: PackedKey, purpose: LookupPurpose = LookupPurpose.READ
    ) -> tuple[KeyResult, LookupOutcome]:
        order = query_order(self._directory.live_owners(key), self._directory.name)
        nearest_first = sorted(order, key=lambda name: self._distance(name) // SITE_RADIUS)
        return await self.query_owners(key, nearest_first, purpose)

    async def query_owners(
        self, key: PackedKey, order: Sequence[str], purpose: LookupPurpose = LookupPurpose.READ
    ) -> tuple[KeyResult, LookupOutcome]:
        """Look up a key on the nodes in `order`, moving on if a node is slow or may be missing records."""
        async with self._turns:
            return await self._query_in_turn(key, order, purpose)

    async def _query_in_turn(
        self, key: PackedKey, order: Sequence[str], purpose: LookupPurpose
    ) -> tuple[KeyResult, LookupOutcome]:
        lookup = HedgedLookup(order, trio.current_time())

        def receive(owner: str, answer: KeyResult | None) -> None:
            if answer is None:
                lookup.failed(owner)
            else:
                lookup.answered(owner, answer)

        with (query := _Query(key, purpose, receive)).sent:
            while lookup.outcome is None:
                now = trio.current_time()
                while due := lookup.owners_to_query(now):
                    self._send(query, due)
                self._send(query, lookup.owners_to_retry(now), by_stream=True)
                lookup.handle_timer(now)
                if lookup.outcome is None:
                    with trio.move_on_at(lookup.next_timer_at()):
                        await query.wakeup.park()
        metrics.HEDGES.inc(lookup.hedges)
        return lookup.outcome

    async def _query_others(self, key: PackedKey) -> KeyResult | None:
        """Ask random members for their own copies. No node replaces failed owners before gossip notices.

        For a digest, return the first hit. For a tag, return the newest result received before the timeout.
        """
        others = sorted(self._directory.members.keys() - {self._directory.name, *self._directory.owners(key)})
        members = self._rng.sample(others, min(MAX_FALLBACK_MEMBERS, len(others)))
        silent, found = set(members), list[KeyResult]()

        def receive(member: str, answer: KeyResult | None) -> None:
            silent.discard(member)
            if answer is not None and not answer.is_miss:
                found.append(answer)

        timeout = FALLBACK_TIMEOUT + max(map(self._distance, members), default=0.0)
        query = _Query(key, LookupPurpose.READ, receive)
        async with self._turns:
            with query.sent, trio.move_on_after(timeout):
                self._send(query, members)
                while silent and (is_tag(key) or not found):
                    await query.wakeup.park()
        return max(found, key=lambda answer: answer.observed_at_ms, default=None)

    def answered(self, member: str, id_: int, answer: KeyResult | None) -> None:
        """Pass on a member's result, or None for a failed request. A late or unexpected one is dropped."""
        if id_ not in self._in_flight or self._in_flight[id_][1].to != member:
            return
        query, request = self._in_flight[id_]
        if request.by_stream and answer is not None:
            self._transport.mark_tcp_only(member, trio.current_time())
        query.receive(member, answer)
        query.wakeup.unpark()

    def _send(self, query: _Query, members: Sequence[str], *, by_stream: bool = False) -> None:
        directory, now = self._directory, trio.current_time()
        for member in members:
            if member == directory.name:
                query.receive(member, directory.lookup_locally(query.key, now, query.purpose))
            else:
                request = Outgoing(member, *directory.lookup_request(query.key, query.purpose), by_stream)
                self._in_flight[request.id] = query, request
                query.sent.callback(self._in_flight.pop, request.id)
                self._transport.send(request, now)
