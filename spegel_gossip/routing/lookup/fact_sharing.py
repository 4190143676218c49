"""Copies facts between the nodes that follow a topic, so that no fact leaves with the node that learnt it.

The directory forgets a node's records when the node goes. If the only node that saw a tag move went, the
holders of the old image would serve it again. So they copy that fact, and keep it as long as the image.

Each follower advertises a fingerprint of its facts about the topic. When that changes, it *reviews* the
topic: it looks up the other fingerprints, and exchanges facts with some of the nodes that differ. Those that
learn something review the topic in turn. Once all agree, nothing is sent.
"""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec
import structlog
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.keys import MAX_PACKED_KEY, pack_key
from spegel_gossip.interfaces.messages import Unsigned, WireStruct, decode_untrusted, encode
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import LookupPurpose
from spegel_gossip.routing.lookup.facts import MAX_FACTS_PER_TOPIC, Entries, FactTable
from spegel_gossip.routing.lookup.queries import DirectoryClient
from spegel_gossip.util.backoff import Timers, backoff
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

FACTS_PATH: Final = "/facts"
EXCHANGE_TIMEOUT: Final = 3.0

REVIEW_DELAY: Final = (0.1, 0.5)
"""The range of seconds from a change to its review. The new fingerprint reaches the directory first."""

RETRY_INTERVAL: Final = 4.0
"""Seconds until a review that did not find agreement is repeated. Doubles each time."""

MAX_RETRY_INTERVAL: Final = 600.0

FANOUT: Final = 2
"""The number of nodes with which one review exchanges facts."""

MAX_REVIEWS: Final = 8
"""Maximum number of concurrent reviews."""

MAX_ABSENT_MEMBERS: Final = 4_096
"""Maximum number of members whose time of departure is remembered.

At the limit, the oldest member catches up on facts only when it restarts, or has been alone.
"""


class SharedFact(WireStruct, frozen=True):
    kind: str
    """A `FactKind`. Those of newer releases are ignored."""

    subject: Annotated[str, msgspec.Meta(max_length=4 * MAX_PACKED_KEY)]
    version: Unsigned
    digest: str


class FactExchange(WireStruct, frozen=True):
    """The request and the response: what the sender knows about a topic."""

    topic: str
    facts: Annotated[tuple[SharedFact, ...], msgspec.Meta(max_length=MAX_FACTS_PER_TOPIC)]


@dataclass(slots=True)
class _Followed:
    fingerprint: Digest
    retries: int = 0
    reviewed_at: float = -math.inf


class FactSharing:
    def __init__(
        self,
        facts: FactTable,
        finder: DirectoryClient,
        directory: Directory,
        *,
        client: PeerClient,
        server: PeerServer,
        peer: Callable[[str], Peer | None],
        rng: random.Random,
    ) -> None:
        self._facts, self._finder, self._directory = facts, finder, directory
        self._client, self._peer, self._rng = client, peer, rng
        # Both are bounded by the topics in the fact table.
        self._followed: dict[str, _Followed] = {}
        self._timers = Timers()
        self._wakeup = trio.Event()
        self._gone_at: BoundedTable[str, float] = BoundedTable(MAX_ABSENT_MEMBERS)
        self._repeat_since = math.inf
        """The reviews since this time have missed a member."""
        self._rank = 0
        """A logical clock. Lookups list the latest fingerprints, so that requests go to changing nodes."""
        server.route(FACTS_PATH, self._serve, method="POST")

    def update(self, topic: str) -> None:
        """Advertise a topic's fingerprint and schedule a review, or stop following the topic."""
        key = FactKey(FactKind.FOLLOWS, topic)
        if not self._facts.is_followed(topic):
            self._followed.pop(topic, None)
            self._timers.clear(topic)
            self._facts.withdraw(key)
            return
        fingerprint, known = _fingerprint(self._facts.shared(topic)), self._followed.get(topic)
        if known is None or known.fingerprint != fingerprint:
            self._followed[topic] = _Followed(fingerprint)
            self._facts.publish(key, Fact(self._rank + 1, fingerprint))
            self._schedule(topic, self._rng.uniform(*REVIEW_DELAY))

    def member_gone(self, name: str) -> None:
        self._gone_at[name] = trio.current_time()

    def member_joined(self, name: str) -> None:
        """Repeat the reviews that ran without this member. A node that has just started reviews by itself."""
        gone_at = self._gone_at.pop(name, math.inf)
        was_alone = len(self._directory.members) == 1
        self._repeat_since = min(self._repeat_since, -math.inf if was_alone else gone_at)
        self._wakeup.set()

    async def run(self) -> None:
        for topic in self._facts.topics():
            self.update(topic)
        self._repeat_since = -math.inf  # An exception may have cut reviews short.
        turns = trio.Semaphore(MAX_REVIEWS)

        async def review(topic: str) -> None:
            await self._review(topic)
            turns.release()

        async with trio.open_nursery() as nursery:
            while True:
                self._wakeup = trio.Event()
                self._repeat_missed_reviews()
                for topic in self._timers.due(trio.current_time()):
                    await turns.acquire()
                    nursery.start_soon(review, topic)
                with trio.move_on_at(math.inf if (at := self._timers.next_at()) is None else at):
                    await self._wakeup.wait()

    def _repeat_missed_reviews(self) -> None:
        since, self._repeat_since = self._repeat_since, math.inf
        if since == math.inf:
            return
        for topic, followed in self._followed.items():
            if followed.reviewed_at >= since:
                followed.retries = 0
                self._schedule(topic, self._rng.uniform(*REVIEW_DELAY))

    def _schedule(self, topic: str, delay: float) -> None:
        self._timers.set_earlier(topic, trio.current_time() + delay)
        self._wakeup.set()

    async def _review(self, topic: str) -> None:
        if (followed := self._followed.get(topic)) is None:
            return
        key = FactKey(FactKind.FOLLOWS, topic).packed()
        answer, _ = await self._finder.query_live_owners(key, LookupPurpose.EXPLAIN)
        self._rank = max(self._rank, answer.observed_at_ms)
        names = (
            self._directory.name_of(hashed)
            for version in answer.versions
            if version.digest != pack_key(followed.fingerprint)
            for hashed in version.holders
        )
        differing = [peer for name in names if name and (peer := self._peer(name))]
        async with trio.open_nursery() as nursery:
            for peer in self._rng.sample(differing, min(FANOUT, len(differing))):
                nursery.start_soon(self._exchange, peer, topic)
        followed.reviewed_at = trio.current_time()
        if self._followed.get(topic) is followed and (differing or not answer.is_authoritative):
            self._schedule(topic, backoff(followed.retries, first=RETRY_INTERVAL, longest=MAX_RETRY_INTERVAL))
            followed.retries += 1

    async def _exchange(self, peer: Peer, topic: str) -> None:
        try:
            response = await self._client.call(
                peer, "POST", FACTS_PATH, body=self._message(topic), timeout=EXCHANGE_TIMEOUT
            )
            if response.status == 200:
                self._receive(response.body)
        except (WireError, DecodeError) as exc:
            log.debug("cannot exchange facts", peer=peer.name, reason=str(exc))

    async def _serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        await exchange.respond(200, body=self._message(self._receive(request.body)), sealed=True)

    def _message(self, topic: str) -> bytes:
        entries = self._facts.shared(topic)
        facts = (SharedFact(key.kind, key.subject, fact.version, str(fact.digest)) for key, fact in entries)
        return encode(FactExchange(topic, tuple(facts)))

    def _receive(self, body: bytes) -> str:
        """Copy the news in an exchange, and return its topic."""
        message = decode_untrusted(body, FactExchange, what="facts")
        for one in message.facts:
            digest = Digest.parse_or_none(one.digest)
            if one.kind in list(FactKind) and one.subject.isascii() and digest is not None:
                self._facts.keep_copy(FactKey(FactKind(one.kind), one.subject), Fact(one.version, digest))
        return message.topic


def _fingerprint(entries: Entries) -> Digest:
    """Hash what the facts mean: their order, but not their times, which each pull and probe renews."""
    rows = [
        (key.kind, key.subject, str(fact.digest), fact.version if key.kind is FactKind.PROGRESS else 0)
        for key, fact in entries
    ]
    return Digest.of(encode(rows))
