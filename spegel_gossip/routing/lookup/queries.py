"""Looks up which nodes have a blob or tag.

`HolderFinder` asks the key's ring owners, and as a last resort random other members.
`DirectoryClient` sends the requests and matches the responses to them.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.keys import Key, PackedKey, is_tag, pack_key
from spegel_gossip.interfaces.routing import NoHolderError, OwnersUnreachableError
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.hedged_lookup import HedgedLookup, LookupOutcome, query_order
from spegel_gossip.routing.directory.messages import KeyResult, LookupPurpose, Outgoing, ReceivedResponse
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.routing.lookup.pending import PendingRequests
from spegel_gossip.routing.lookup.transport import Transport

MAX_PENDING_LOOKUPS: Final = 4_096
"""Maximum number of lookup requests that await a response. Further requests are not sent."""

FALLBACK_TIMEOUT: Final = 0.25
"""Timeout in seconds of the fallback lookup, which queries random members if no ring owner responds."""

_Receive = Callable[[str, KeyResult | None], None]
"""A callback that takes a member's name and lookup result. The result is None if delivery failed."""

MAX_FALLBACK_MEMBERS: Final = 16
"""Maximum number of random members to query directly when none of a key's ring owners responds."""

_LOOKUPS = {
    (kind, outcome): metrics.LOOKUPS.labels(kind, outcome.value)
    for kind in ("digest", "tag")
    for outcome in LookupOutcome
}

_LOOKUP_SECONDS = {outcome: metrics.LOOKUP_SECONDS.labels(outcome.value) for outcome in LookupOutcome}


class HolderFinder:
    def __init__(
        self, directory: Directory, directory_client: DirectoryClient, *, rng: random.Random
    ) -> None:
        self._directory = directory
        self._directory_client = directory_client
        self._rng = rng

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
        order = query_order(self._directory.live_owners(key), self._directory.name)
        answer, outcome = await self._directory_client.query_owners(key, order)
        if outcome is LookupOutcome.UNREACHABLE:
            found = await self._directory_client.query_members(key, self._fallback_members(key))
            if found is not None:
                return found, LookupOutcome.FOUND
        return answer, outcome

    def _fallback_members(self, key: PackedKey) -> list[str]:
        """Pick random members to query directly when a key's ring owners do not respond.

        Only the owners record which nodes have the content. If they all fail at once, no other node takes
        over those records until the failures are detected.
        """
        known = {self._directory.name, *self._directory.owners(key)}
        others = sorted(name for name in self._directory.members if name not in known)
        return self._rng.sample(others, min(MAX_FALLBACK_MEMBERS, len(others)))


class DirectoryClient:
    """Sends lookup requests to a key's ring owners, which may include this node."""

    def __init__(self, directory: Directory, transport: Transport, pending: PendingRequests) -> None:
        self._directory = directory
        self._transport = transport
        self._pending = pending
        self._in_flight: dict[int, _Request] = {}

    async def query_owners(
        self, key: PackedKey, order: Sequence[str], purpose: LookupPurpose = LookupPurpose.READ
    ) -> tuple[KeyResult, LookupOutcome]:
        """Look up a key on the nodes in `order`, moving on if a node is slow or may be missing records.

        A query to the local node is answered without sending a packet.
        """
        lookup = HedgedLookup(order, trio.current_time())

        def receive(owner: str, answer: KeyResult | None) -> None:
            if answer is None:
                lookup.failed(owner)
            else:
                lookup.answered(owner, answer)

        def step(now: float) -> float | None:
            while due := lookup.owners_to_query(now):
                for owner in due:
                    self._send(_Request(owner, receive), key, purpose, sent)
            for owner in lookup.owners_to_retry(now):
                self._send(_Request(owner, receive, by_stream=True), key, purpose, sent)
            lookup.handle_timer(now)
            return None if lookup.outcome else lookup.next_timer_at()

        with ExitStack() as sent:
            while lookup.outcome is None:
                await self._pending.wait(receive, step)
        metrics.HEDGES.inc(lookup.hedges)
        return lookup.outcome

    async def query_members(self, key: PackedKey, members: Sequence[str]) -> KeyResult | None:
        """Look up a key on all `members` in parallel. Return None if none of them finds the key.

        For a digest, return the first hit. For a tag, return the newest result received before the timeout.
        """
        silent, found = set(members), list[KeyResult]()
        deadline = trio.current_time() + FALLBACK_TIMEOUT

        def receive(member: str, answer: KeyResult | None) -> None:
            silent.discard(member)
            if answer is not None and not answer.is_miss:
                found.append(answer)

        def step(now: float) -> float | None:
            return None if not silent or now >= deadline or (found and not is_tag(key)) else deadline

        with ExitStack() as sent:
            for member in members:
                self._send(_Request(member, receive), key, LookupPurpose.READ, sent)
            await self._pending.wait(receive, step)
        return max(found, key=lambda answer: answer.observed_at_ms, default=None)

    def answered(self, answer: ReceivedResponse) -> None:
        """Pass a response to the lookup that awaits it. Late or unexpected responses are dropped."""
        request = self._in_flight.get(answer.id)
        if request is None or request.owner != answer.owner or len(answer.answers) != 1:
            return
        if request.by_stream:
            self._transport.mark_tcp_only(request.owner, trio.current_time())
        request.receive(answer.owner, answer.answers[0])
        self._pending.advance(request.receive)

    def failed(self, id_: int) -> None:
        """Notify the waiting lookup, if any, that its request `id_` could not be delivered."""
        request = self._in_flight.get(id_)
        if request is not None:
            request.receive(request.owner, None)
            self._pending.advance(request.receive)

    def _send(self, message: _Request, key: PackedKey, purpose: LookupPurpose, sent: ExitStack) -> None:
        now = trio.current_time()
        if message.owner == self._directory.name:
            message.receive(message.owner, self._directory.lookup_locally(key, now, unix_ms(), purpose))
        elif len(self._in_flight) < MAX_PENDING_LOOKUPS:
            id_, body = self._directory.lookup_request(key, purpose)
            self._in_flight[id_] = message
            sent.callback(self._in_flight.pop, id_)
            self._transport.send(Outgoing(message.owner, id_, body, message.by_stream), now)


@dataclass(frozen=True, slots=True)
class _Request:
    """A lookup request that awaits a response: its recipient, and the callback for the response."""

    owner: str
    receive: _Receive
    by_stream: bool = False


def unix_ms() -> int:
    """Return the current Unix time in milliseconds."""
    return int(time.time() * 1000)
