"""Finds who holds a key: remembered from a moment ago, from an owner, or from anybody in the end.

`HolderFinder` is what the router asks. `DirectoryClient` sends its requests to the owners.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.hedged_lookup import HedgedLookup, LookupOutcome, reading_order
from spegel_gossip.routing.directory.keys import Key, PackedKey, is_tag, pack_key
from spegel_gossip.routing.directory.messages import Answered, AskedFor, KeyAnswer, Outgoing
from spegel_gossip.routing.interface import NoHolderError, OwnersUnreachableError, Purpose
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.routing.lookup.transport import Transport
from spegel_gossip.util.bounded import BoundedTable

MAX_OPEN_QUESTIONS: Final = 4_096
"""Questions waiting for an answer; beyond that, no more are asked until some have ended."""

ANYBODY_TIMEOUT: Final = 0.25
"""Seconds to wait for members that are no owners: who lives answers in a few milliseconds."""

_Receive = Callable[[str, KeyAnswer], None]

CACHE_INTERVAL: Final = 1.0
"""Seconds an answer is used for."""

MAX_CACHED: Final = 4_096
"""Answers kept; the oldest goes first."""

MAX_STRANGERS_ASKED: Final = 16
"""Members asked for what they have themselves, when no owner of a key answers."""

_LOOKUPS = {
    (kind, verdict): metrics.LOOKUPS.labels(kind, verdict.value)
    for kind in ("digest", "tag")
    for verdict in LookupOutcome
}

_LOOKUP_SECONDS = {verdict: metrics.LOOKUP_SECONDS.labels(verdict.value) for verdict in LookupOutcome}


class HolderFinder:
    """Asks for keys."""

    def __init__(
        self,
        directory: Directory,
        asker: DirectoryClient,
        *,
        rng: random.Random,
    ) -> None:
        self._directory = directory
        self._asker = asker
        self._rng = rng
        self._cache = AnswerCache()

    async def find_answer(self, key: Key, purpose: Purpose, kind: str) -> KeyAnswer:
        """Return what is known of a key.

        Any of the three owners will do, this node first where it is one, as no lease comes of it: those
        have questions of their own (`routing/lookup/fetch_driver`), for the first owner alone.

        Raises:
            NoHolderError: the owners said nobody.
            OwnersUnreachableError: nobody could be asked.
        """
        packed = pack_key(key)
        started_at = trio.current_time()
        cached = self._cache.get(packed, started_at)
        if purpose is Purpose.FETCH:
            # A kept answer serves one GET: a second within the second means that its holders failed.
            self._cache.drop(packed)
        if cached is not None:
            metrics.LOOKUPS.labels(kind, "cached").inc()
            return cached
        order = reading_order(self._directory.live_owners(packed), self._directory.name)
        answer, verdict = await self._asker.inquire(packed, order)
        if purpose is Purpose.READ and verdict is LookupOutcome.FOUND:
            self.know(packed, answer)
        if verdict is LookupOutcome.UNREACHABLE:
            anybody = await self._asker.ask_any(packed, self._strangers(packed))
            if anybody is not None:
                answer, verdict = anybody, LookupOutcome.FOUND
        _LOOKUPS[kind, verdict].inc()
        _LOOKUP_SECONDS[verdict].observe(trio.current_time() - started_at)
        match verdict:
            case LookupOutcome.FOUND:
                return answer
            case LookupOutcome.NOBODY:
                raise NoHolderError(key)
            case LookupOutcome.UNREACHABLE:
                raise OwnersUnreachableError(key)

    async def query(self, key: PackedKey) -> KeyAnswer:
        """Return the owners' uncached response for a key; an empty one if no member knows it."""
        order = reading_order(self._directory.live_owners(key), self._directory.name)
        answer, outcome = await self._asker.inquire(key, order)
        if outcome is LookupOutcome.UNREACHABLE:
            return await self._asker.ask_any(key, self._strangers(key)) or answer
        return answer

    def know(self, key: PackedKey, answer: KeyAnswer) -> None:
        """Keep what is known of a key for a moment."""
        self._cache.put(key, answer, trio.current_time())

    def forget(self, key: PackedKey) -> None:
        """Use an answer no more: it turned out wrong."""
        self._cache.drop(key)

    def _strangers(self, key: PackedKey) -> list[str]:
        """Return some live members who are no owners: who has the key itself says so.

        Three owners that die at once leave nobody who knows, until membership finds out.
        """
        known = {self._directory.name, *self._directory.owners(key)}
        others = sorted(name for name in self._directory.members if name not in known)
        return self._rng.sample(others, min(MAX_STRANGERS_ASKED, len(others)))


class AnswerCache:
    """Answers that named holders, for a second: a tag's before its manifest, and a HEAD's before its GET.

    "Nobody" is never kept: the next moment somebody has it.
    """

    def __init__(self) -> None:
        self._answers: BoundedTable[PackedKey, tuple[float, KeyAnswer]] = BoundedTable(MAX_CACHED)

    def get(self, key: PackedKey, now: float) -> KeyAnswer | None:
        """Return the answer for a key, if it is recent."""
        until, answer = self._answers.get(key, (now, None))
        return answer if until > now else None

    def put(self, key: PackedKey, answer: KeyAnswer, now: float) -> None:
        """Keep an answer from now on."""
        self._answers[key] = (now + CACHE_INTERVAL, answer)
        while next(iter(self._answers.values()))[0] <= now:
            self._answers.popitem(last=False)

    def drop(self, key: PackedKey) -> None:
        """Forget the answer for a key: it turned out wrong."""
        self._answers.pop(key, None)


class DirectoryClient:
    """Asks owners, this node among them, in the name of whoever waits."""

    def __init__(self, directory: Directory, transport: Transport, wake_driver: Callable[[], None]) -> None:
        self._directory = directory
        self._transport = transport
        self._wake_driver = wake_driver
        self._asked: dict[int, _Asked] = {}

    async def inquire(
        self, key: PackedKey, order: Sequence[str], purpose: AskedFor = AskedFor.READ
    ) -> tuple[KeyAnswer, LookupOutcome]:
        """Return what the owners say of a key; at once and without a packet where this node can tell."""
        lookup = HedgedLookup(order, trio.current_time())
        changed = trio.Event()
        ids: list[int] = []

        def receive(owner: str, answer: KeyAnswer) -> None:
            lookup.answered(owner, answer)
            changed.set()

        def fail(owner: str) -> None:
            lookup.failed(owner)
            changed.set()

        def ask(owner: str, *, by_stream: bool) -> None:
            if owner == self._directory.name:
                answer = self._directory.ask_self(key, trio.current_time(), unix_ms(), purpose)
                lookup.answered(owner, answer)
            else:
                ids.append(self._ask(owner, key, purpose, receive, fail, by_stream=by_stream))

        try:
            while True:
                while due := lookup.owners_to_ask(trio.current_time()):
                    for owner in due:
                        ask(owner, by_stream=False)
                for owner in lookup.owners_to_repeat(trio.current_time()):
                    ask(owner, by_stream=True)
                lookup.handle_timer(trio.current_time())
                if lookup.outcome is not None:
                    return lookup.outcome
                with trio.move_on_at(lookup.next_timer_at()):
                    await changed.wait()
                changed = trio.Event()
        finally:
            metrics.HEDGES.inc(lookup.hedges)
            for id_ in ids:
                self._asked.pop(id_, None)

    async def ask_any(self, key: PackedKey, members: Sequence[str]) -> KeyAnswer | None:
        """Ask members that are no owners at once, and return the best answer; None if nobody has it.

        For a digest the first who has it will do; of a tag, the newest observation within
        the time there is.
        """
        changed = trio.Event()
        heard: dict[str, KeyAnswer] = {}

        def receive(member: str, answer: KeyAnswer) -> None:
            heard[member] = answer
            changed.set()

        ids = [
            self._ask(member, key, AskedFor.READ, receive, lambda _member: None, by_stream=False)
            for member in members
        ]
        try:
            with trio.move_on_after(ANYBODY_TIMEOUT):
                while len(heard) < len(members):
                    await changed.wait()
                    changed = trio.Event()
                    if not is_tag(key) and any(not answer.is_nobody for answer in heard.values()):
                        break
        finally:
            for id_ in ids:
                self._asked.pop(id_, None)
        found = [answer for answer in heard.values() if not answer.is_nobody]
        return max(found, key=lambda answer: answer.observed_at_ms, default=None)

    async def ask_one(self, key: PackedKey, owner: str) -> KeyAnswer | None:
        """Return all that one owner says, or None if it does not answer in time."""
        answer, verdict = await self.inquire(key, (owner,), AskedFor.EXPLAIN)
        return None if verdict is LookupOutcome.UNREACHABLE else answer

    def answered(self, answer: Answered) -> None:
        """Pass an answer to whoever waits for it; late, foreign and misshapen ones are dropped."""
        asked = self._asked.get(answer.id)
        if asked is None or asked.owner != answer.owner or len(answer.answers) != 1:
            return
        if asked.by_stream:
            self._transport.only_streams_reach(asked.owner, trio.current_time())
        asked.receive(answer.owner, answer.answers[0])

    def failed(self, id_: int) -> None:
        """Take in that a question did not reach its owner."""
        asked = self._asked.get(id_)
        if asked is not None:
            asked.fail(asked.owner)

    def _ask(
        self,
        owner: str,
        key: PackedKey,
        purpose: AskedFor,
        receive: _Receive,
        fail: Callable[[str], None],
        *,
        by_stream: bool,
    ) -> int:
        id_, body = self._directory.question(key, purpose)
        if len(self._asked) < MAX_OPEN_QUESTIONS:
            self._asked[id_] = _Asked(owner, receive, fail, by_stream)
            self._transport.send(Outgoing(owner, id_, body, by_stream), trio.current_time())
            self._wake_driver()
        return id_


@dataclass(slots=True)
class _Asked:
    """A question that waits for its answer."""

    owner: str
    receive: _Receive
    fail: Callable[[str], None]
    by_stream: bool


def unix_ms() -> int:
    """Return the wall clock in milliseconds, against which observations of tags are held."""
    return int(time.time() * 1000)
