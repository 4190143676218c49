"""Shares the table of declarations with the other members, and saves it in the state directory.

There is one message: two members exchange their whole tables. The node that runs a command exchanges with all
members at once. Every node also exchanges with a few random members, often after news and rarely otherwise
(a Trickle timer, RFC 6206). That reaches the nodes that join, restart or were cut off.
"""

from __future__ import annotations

import random
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

import msgspec
import structlog
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.declarations.table import (
    PAUSE,
    Declaration,
    DeclarationTable,
    Snapshot,
    Topic,
    decode_snapshot_untrusted,
    outage_of,
)
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.swim.events import MemberJoined, MembershipEvent
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.swim.member import Member, MemberState
from spegel_gossip.util.durable import StateFile

log = structlog.get_logger(__name__)

EXCHANGE_PATH: Final = "/declarations"
FILE_NAME: Final = "declarations.json"
MAX_FILE_BYTES: Final = 1 << 20

EXCHANGE_TIMEOUT: Final = 3.0

FAN_OUT: Final = 2
"""Number of random members in one round of exchanges."""

MIN_INTERVAL: Final = 0.25
MAX_INTERVAL: Final = 10.0
"""The seconds between rounds start at `MIN_INTERVAL` after news, and double up to this limit."""

UNUSED_INTERVAL: Final = 60.0
"""The limit instead of `MAX_INTERVAL` while this node has never heard of a declaration."""

GREETERS: Final = 8
"""Expected number of members that treat a join as news, so that the cost of a join is independent of size."""

_OLDER_RELEASES: Final = ("0.1.", "0.2.", "0.3.")


@dataclass(frozen=True, slots=True)
class Receipt:
    """The members that a command reached, and those that it did not."""

    told: list[str]
    unreachable: list[str]
    too_old: list[str]


class _Saved(msgspec.Struct):
    cluster: str
    saved_at: float
    declarations: Snapshot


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
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        """Load the saved declarations. `members` includes this node, and `clock` returns Unix seconds."""
        self._node = node
        self._cluster = cluster
        self._client = client
        self._members = members
        self._clock = clock
        self._rng = rng
        self._table = DeclarationTable()
        self._news = trio.Event()
        self._has_exchanged = False
        self._peer_count = 0
        self._saving = trio.Lock()
        self._file = StateFile(
            state_dir / FILE_NAME,
            max_bytes=MAX_FILE_BYTES,
            loss="after a restart, this node learns of a pause or a declared outage only from its peers",
        )
        saved = self._file.read(_parse_saved)
        if saved is not None and saved.cluster == cluster:
            downtime = clock() - saved.saved_at
            self._table.restore(saved.declarations, downtime=downtime, now=trio.current_time())
        server.route(EXCHANGE_PATH, self._serve)

    def get(self, topic: Topic) -> Declaration | None:
        """Return the topic's declaration if it is in effect."""
        return self._table.get(topic, trio.current_time())

    def is_paused(self) -> bool:
        return self.get(PAUSE) is not None

    def has_outage(self, registry: str) -> bool:
        return self.get(outage_of(registry)) is not None

    def in_effect(self) -> list[Declaration]:
        return [one for one in self._table.snapshot(trio.current_time()) if one.is_in_effect]

    def too_old(self) -> list[str]:
        """Return the live members whose release ignores declarations."""
        members = (detail.member for detail in self._members())
        return sorted(member.name for member in members if member.is_live and _is_too_old(member))

    async def declare(self, topic: Topic, duration: float | None) -> Receipt:
        """Make a declaration, and send it to all members. See `Declaration.duration`.

        Raises:
            TooManyDeclarationsError: there is no room for another topic.
        """
        # Most members agree on the time, even if this node does not.
        offsets = [one.clock_offset for one in self._members() if one.clock_offset is not None]
        unix_ms = int(1000 * (self._clock() + statistics.median([0.0, *offsets])))
        self._table.declare(topic, duration, issuer=self._node, unix_ms=unix_ms, now=trio.current_time())
        _log(topic, self._node, duration)
        self._news.set()
        told = {self._node}

        async def tell(peer: Peer) -> None:
            if await self._exchange(peer):
                told.add(peer.name)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._save)
            for peer in self._peers():
                nursery.start_soon(tell, peer)
                await trio.lowlevel.checkpoint()
        too_old = self.too_old()
        expected = {one.member.name for one in self._members() if one.member.state is not MemberState.LEFT}
        return Receipt(sorted(told), sorted(expected.difference(told, too_old)), too_old)

    def on_membership(self, event: MembershipEvent) -> None:
        if isinstance(event, MemberJoined) and (
            not self._has_exchanged or (self._table and self._rng.random() * self._peer_count < GREETERS)
        ):
            self._news.set()

    async def run(self) -> NoReturn:
        interval = MIN_INTERVAL
        async with trio.open_nursery() as nursery:
            while True:
                self._news = trio.Event()
                peers = self._peers()
                self._peer_count = len(peers)
                for peer in self._rng.sample(peers, min(FAN_OUT, len(peers))):
                    nursery.start_soon(self._exchange, peer)
                with trio.move_on_after(interval):
                    if peers:
                        await trio.sleep(MIN_INTERVAL)
                    await self._news.wait()
                longest = MAX_INTERVAL if self._table else UNUSED_INTERVAL
                interval = MIN_INTERVAL if self._news.is_set() else min(2 * interval, longest)

    def _peers(self) -> list[Peer]:
        return [
            Peer(member.name, "", tuple(dict.fromkeys((detail.address, *member.record.addresses))))
            for detail in self._members()
            if (member := detail.member).is_live and member.name != self._node and not _is_too_old(member)
        ]

    async def _exchange(self, peer: Peer) -> bool:
        """Exchange tables with a peer, and return whether that succeeded."""
        body = encode(self._table.snapshot(trio.current_time()))
        try:
            response = await self._client.call(
                peer, "POST", EXCHANGE_PATH, body=body, timeout=EXCHANGE_TIMEOUT
            )
            if response.status != 200:
                return False
            await self._merge(decode_snapshot_untrusted(response.body))
        except (WireError, DecodeError) as exc:
            log.debug("cannot exchange declarations", peer=peer.name, reason=str(exc))
            return False
        return True

    async def _serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        theirs = decode_snapshot_untrusted(request.body)
        # Taken before the merge, so that a peer that has restarted does not get its own estimates back.
        ours = encode(self._table.snapshot(trio.current_time()))
        await self._merge(theirs)
        await exchange.respond(200, body=ours, sealed=True)

    async def _merge(self, theirs: Snapshot) -> None:
        self._has_exchanged = True
        if new := self._table.merge(theirs, trio.current_time()):
            for declaration in new:
                _log(declaration.topic, declaration.issuer, declaration.duration)
            self._news.set()
            await self._save()

    async def _save(self) -> None:
        with trio.CancelScope(shield=True):
            async with self._saving:
                saved = _Saved(self._cluster, self._clock(), self._table.snapshot(trio.current_time()))
                await trio.to_thread.run_sync(self._file.write, msgspec.json.encode(saved))


def _is_too_old(member: Member) -> bool:
    return member.record.version.startswith(_OLDER_RELEASES)


def _log(topic: Topic, issuer: str, duration: float | None) -> None:
    event = "an operator ended a declaration" if duration == 0 else "an operator made a declaration"
    log.info(event, topic=" ".join(topic).strip(), issuer=issuer, seconds=duration)


def _parse_saved(data: bytes) -> _Saved:
    try:
        return msgspec.json.decode(data, type=_Saved)
    except (msgspec.DecodeError, RecursionError) as exc:
        raise ValueError(f"malformed {FILE_NAME}: {exc}") from exc
