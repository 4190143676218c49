"""Shares the table of declarations with the other members, and saves it in the state directory.

Two members compare checksums, and exchange their whole tables if these differ. The node that runs a command
sends the new declaration to all members at once. Every node also compares with a few random members, often
after news and rarely otherwise (a Trickle timer, RFC 6206). That reaches the nodes that join, restart or were
cut off.
"""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

import msgspec
import structlog
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.messages import decode_untrusted, encode
from spegel_gossip.interfaces.routing import MAX_CLOCK_LEAD_MS, Peer, Purge
from spegel_gossip.membership.clock import ClusterClock
from spegel_gossip.membership.declarations.saved import SavedDeclarations, parse_saved, state_file
from spegel_gossip.membership.declarations.table import (
    PAUSE,
    PURGE,
    PURGE_DURATION,
    Declaration,
    DeclarationTable,
    TableExchange,
    TableSnapshot,
    Topic,
    outage_of,
)
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.keyring import Keyring, fingerprint
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.oci.outage_scope import scopes_covering
from spegel_gossip.swim.events import MemberJoined, MembershipEvent
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.swim.member import MemberState
from spegel_gossip.util.saved_table import StateWriter

log = structlog.get_logger(__name__)

EXCHANGE_PATH: Final = "/declarations"

EXCHANGE_TIMEOUT: Final = 3.0

SAVE_TIMEOUT: Final = 1.0
"""Seconds for which a command or an exchange waits for the disk."""

FAN_OUT: Final = 2
"""Number of random members in one round of exchanges."""

MIN_INTERVAL: Final = 0.25
MAX_INTERVAL: Final = 10.0
"""The seconds between rounds start at `MIN_INTERVAL` after news, and double up to this limit."""

UNUSED_INTERVAL: Final = 60.0
"""The limit instead of `MAX_INTERVAL` while this node's table is empty."""

GREETERS: Final = 8
"""Expected number of members that treat a join as news, so that the cost of a join is independent of size."""


@dataclass(frozen=True, slots=True)
class CommandReceipt:
    """The members that a command reached, and those that it did not."""

    declaration: Declaration
    told: list[str]
    unreachable: list[str]


class Declarations:
    def __init__(
        self,
        *,
        node: str,
        cluster: str,
        state_dir: Path,
        client: PeerClient,
        server: PeerServer,
        members: Callable[[], Sequence[MemberDetail]],
        on_purged: Callable[[str], None],
        keyring: Callable[[], Keyring | None],
        clock: ClusterClock,
        rng: random.Random,
        on_pause_changed: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        """Load the saved declarations. `members` includes this node.

        `on_purged` is called with the tag of each new purge, and of each saved one when `run` starts.
        `on_pause_changed` is awaited before this node acknowledges a pause or its end.
        """
        self._node = node
        self._cluster = cluster
        self._client = client
        self._members = members
        self._on_purged = on_purged
        self._on_pause_changed = on_pause_changed
        self._keyring = keyring
        self._clock = clock
        self._rng = rng
        self._table = DeclarationTable()
        self._news = trio.Event()
        self._has_exchanged = False
        self._peer_count = 0
        self._saved: object = None
        file = state_file(state_dir)
        self._writer = StateWriter(file)
        if (saved := file.read(parse_saved)) is not None:
            self._restore(saved)
        server.route(EXCHANGE_PATH, self._serve)

    def _restore(self, saved: SavedDeclarations) -> None:
        declarations, keys = saved.declarations, self._fingerprints()
        # A key rotation passes through keyrings that overlap.
        if saved.cluster != self._cluster or (keys and saved.keys and set(keys).isdisjoint(saved.keys)):
            if any(one.is_in_effect and one.topic.kind != PURGE for one in declarations):
                log.info("ignoring a pause or an outage that was declared under another cluster name or key")
            declarations = [one for one in declarations if one.topic.kind == PURGE]
        downtime = self._clock.local() - saved.saved_at
        self._table.restore(declarations, downtime=downtime, node=self._node, now=trio.current_time())

    def get(self, topic: Topic) -> Declaration | None:
        """Return the topic's declaration if it is in effect."""
        return self._table.get(topic, trio.current_time())

    def is_paused(self) -> bool:
        return self.get(PAUSE) is not None

    def has_outage(self, name: str) -> bool:
        """Return whether a declared outage covers all of a registry or a `registry/repository`."""
        return any(self.get(outage_of(scope)) is not None for scope in scopes_covering(name))

    def purge_of(self, tag: str) -> Purge | None:
        if (purge := self.get(Topic(PURGE, tag))) is None:
            return None
        now_ms = int(1000 * self._clock.now())
        local_ms = now_ms - int(1000 * purge.age)
        return Purge(
            purge.version if 0 < purge.version <= local_ms + MAX_CLOCK_LEAD_MS else local_ms, local_ms, now_ms
        )

    def restore_purges(self, purged_at_ms: Mapping[str, int]) -> None:
        """Add the purges that a release before 0.4.0 saved, given their Unix times by tag."""
        unix_ms, purges = int(1000 * self._clock.local()), []
        for tag, saved_ms in purged_at_ms.items():
            at_ms = min(max(0, saved_ms), unix_ms)
            purges.append(Declaration(Topic(PURGE, tag), at_ms, "", PURGE_DURATION, (unix_ms - at_ms) / 1000))
        self._table.merge(purges, trio.current_time())

    def in_effect(self) -> list[Declaration]:
        return [one for one in self._table.snapshot(trio.current_time()) if one.is_in_effect]

    def live_members(self) -> list[str]:
        return [one.member.name for one in self._members() if one.member.is_live]

    async def declare(self, topic: Topic, duration: float | None) -> CommandReceipt:
        """Make a declaration, and send it to all members. See `Declaration.duration`.

        Raises:
            TooManyDeclarationsError: there is no room for another topic.
        """
        unix_ms, now = int(1000 * self._clock.now()), trio.current_time()
        declaration = self._table.declare(topic, duration, issuer=self._node, unix_ms=unix_ms, now=now)
        self._apply([declaration])
        told = {self._node}

        async def tell(peer: Peer) -> None:
            if await self._exchange(peer, [declaration]):
                told.add(peer.name)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._commit, [declaration])
            for peer in self._peers():
                nursery.start_soon(tell, peer)
                await trio.lowlevel.checkpoint()
        expected = {one.member.name for one in self._members() if one.member.state is not MemberState.LEFT}
        return CommandReceipt(declaration, sorted(told), sorted(expected.difference(told)))

    def on_membership(self, event: MembershipEvent) -> None:
        if isinstance(event, MemberJoined) and (
            not self._has_exchanged or (self._table and self._rng.random() * self._peer_count < GREETERS)
        ):
            self._news.set()

    async def run(self) -> NoReturn:
        if purges := [one for one in self.in_effect() if one.topic.kind == PURGE]:
            self._apply(purges)
        try:
            await self._keep_in_step()
        finally:
            if self._table:
                self._put_state()
            await self._writer.flush_on_exit()

    async def _keep_in_step(self) -> NoReturn:
        interval = MIN_INTERVAL
        async with trio.open_nursery() as nursery:
            while True:
                self._news = trio.Event()
                self._table.prune(trio.current_time())
                if (self._table or self._saved is not None) and self._saved != self._state():
                    await self._save()
                peers = self._peers()
                self._peer_count = len(peers)
                for peer in self._rng.sample(peers, min(FAN_OUT, len(peers))):
                    nursery.start_soon(self._exchange, peer, [])
                remaining = (one.duration - one.age for one in self.in_effect() if one.duration is not None)
                with trio.move_on_after(max(MIN_INTERVAL, min([interval, *remaining]))):
                    if peers:
                        await trio.sleep(MIN_INTERVAL)
                    await self._news.wait()
                longest = MAX_INTERVAL if self._table else UNUSED_INTERVAL
                interval = MIN_INTERVAL if self._news.is_set() else min(2 * interval, longest)

    def _peers(self) -> list[Peer]:
        return [
            Peer.of(detail)
            for detail in self._members()
            if (member := detail.member).is_live and member.name != self._node
        ]

    async def _exchange(self, peer: Peer, news: TableSnapshot) -> bool:
        """Send `news` to a peer and reconcile the two tables. Return whether the peer received `news`."""
        checksum = await self._send(peer, news)
        if checksum not in {None, self._table.checksum}:
            await self._send(peer, self._table.snapshot(trio.current_time()))
        return checksum is not None

    async def _send(self, peer: Peer, declarations: TableSnapshot) -> bytes | None:
        """Send declarations and merge the response. Return the peer's checksum, or None after a failure."""
        body = encode(TableExchange(self._table.checksum, declarations))
        try:
            response = await self._client.call(
                peer, "POST", EXCHANGE_PATH, body=body, timeout=EXCHANGE_TIMEOUT
            )
            return (await self._receive(response.body)).checksum if response.status == 200 else None
        except (WireError, DecodeError) as exc:
            log.debug("cannot exchange declarations", peer=peer.name, reason=str(exc))
            return None

    async def _serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        theirs = await self._receive(request.body)
        ours = [] if theirs.checksum == self._table.checksum else self._table.snapshot(trio.current_time())
        await exchange.respond(200, body=encode(TableExchange(self._table.checksum, ours)), sealed=True)

    async def _receive(self, body: bytes) -> TableExchange:
        theirs = decode_untrusted(body, TableExchange, what="declarations")
        self._has_exchanged = True
        if new := self._table.receive(theirs.declarations, trio.current_time()):
            self._apply(new)
            await self._commit(new)
        return theirs

    def _apply(self, new: TableSnapshot) -> None:
        self._news.set()
        for one in new:
            if one.topic.kind == PURGE:
                self._on_purged(one.topic.subject)
            else:
                event = f"an operator {'ended' if one.duration == 0 else 'made'} a declaration"
                log.info(event, topic=" ".join(one.topic).strip(), issuer=one.issuer, seconds=one.duration)

    async def _commit(self, new: TableSnapshot) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._save)
            if any(one.topic == PAUSE for one in new):
                with trio.move_on_after(SAVE_TIMEOUT):
                    await self._on_pause_changed()

    async def _save(self) -> None:
        self._put_state()
        with trio.move_on_after(SAVE_TIMEOUT, shield=True):
            await self._writer.flush()

    def _put_state(self) -> None:
        self._saved, snapshot = self._state(), self._table.snapshot(trio.current_time())
        saved = SavedDeclarations(self._cluster, self._clock.local(), snapshot, self._fingerprints())
        self._writer.put(lambda: msgspec.json.encode(saved))

    def _state(self) -> object:
        """Return a value that changes when the file is out of date, as after an expiry or with a new key."""
        return self._table.checksum, len(self.in_effect()), self._fingerprints()

    def _fingerprints(self) -> list[str]:
        keyring = self._keyring()
        return [] if keyring is None else [fingerprint(key) for key in keyring.keys]
