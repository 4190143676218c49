"""Spreads a layer over the nodes that warm it, as a binary tree.

All of them learn of a new image at once, when only one node has it. So a reader first asks a holder for a
*grant*, and a holder grants each layer to two readers. The other readers wait until those two are holders.

A tree stops growing if its leaves fail or drop the layer. When all holders have been idle for a while, a
reader *insists*, and one holder starts a new tree.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Annotated, Final

import trio
from msgspec import Meta

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.messages import WireStruct, decode_untrusted, encode
from spegel_gossip.interfaces.routing import AllHoldersFailedError, Holders, Peer, Router
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.bounded import BoundedTable

GRANT_PATH: Final = "/spares/grant"

FAN_OUT: Final = 2

RENEW_INTERVAL: Final = 10.0
GRANT_LIFETIME: Final = 3 * RENEW_INTERVAL
"""Seconds after its last renewal for which a reader counts as reading, or as about to become a holder."""

MIN_POLL_INTERVAL: Final = 0.1
POLL_BACKOFF: Final = 0.25
"""A waiting reader asks again after this share of the time that it has waited, up to `RENEW_INTERVAL`."""

WAIT_TIMEOUT: Final = 7_200.0
"""Seconds that a reader waits for a grant. The last one waits for a whole copy at each level of the tree."""

MAX_LAYERS: Final = 4_096
"""At the limit, the oldest layer admits further readers."""


class GrantStatus(IntEnum):
    """The HTTP status of a holder's response."""

    GRANTED = 200

    SPENT = 409
    """The holder has served its readers."""

    MISSING = 410

    BUSY = 429
    """The holder has its readers, and one of them is reading."""


class _Request(WireStruct, frozen=True):
    digest: Annotated[str, Meta(max_length=1_024)]
    insists: bool


class Grantor:
    """The holder's side. Every node has one, whatever its own settings."""

    def __init__(self, blobs: Container[Digest]) -> None:
        """`blobs` is a live view of the store."""
        self._blobs = blobs
        self._readers: BoundedTable[Digest, dict[str, float]] = BoundedTable(MAX_LAYERS)
        """When each reader of a layer last renewed its grant."""

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        message = decode_untrusted(request.body, _Request, what="request for a grant")
        if (digest := Digest.parse_or_none(message.digest)) is None:
            raise DecodeError("malformed request for a grant: the digest is invalid")
        await exchange.respond(
            self._decide(digest, request.sender, insists=message.insists).value, sealed=True
        )

    def _decide(self, digest: Digest, reader: str, *, insists: bool) -> GrantStatus:
        if digest not in self._blobs:
            return GrantStatus.MISSING
        readers, now = self._readers.get(digest, {}), trio.current_time()
        if reader not in readers and len(readers) >= FAN_OUT:
            if now < max(readers.values()) + GRANT_LIFETIME:
                return GrantStatus.BUSY
            if not insists:
                return GrantStatus.SPENT
            readers = {}
        self._readers[digest] = readers | {reader: now}
        return GrantStatus.GRANTED


@dataclass(eq=False, kw_only=True)
class Grantee:
    """The reader's side, for one layer at a time. It stands between the fetcher and `router`."""

    router: Router

    ask: Callable[[Peer, bytes], Awaitable[int | None]]
    """Posts a request to a holder, and returns the status of the response, or None if the request fails."""

    def __post_init__(self) -> None:
        self._grant: tuple[Digest, Peer] | None = None
        self._renew_at = -math.inf
        self.is_waiting = False

    async def lookup(self, digest: Digest) -> Holders:
        """Return a blob's holders, the one that granted it first. The others remain for a failover."""
        found = await self.router.lookup(digest)
        if self._grant is None or self._grant[0] != digest or trio.current_time() >= self._renew_at:
            return found
        granted = self._grant[1]
        return replace(found, holders=(granted, *(one for one in found.holders if one.name != granted.name)))

    def peer(self, name: str) -> Peer | None:
        return self.router.peer(name)

    def report_holder(self, name: str, *, is_reachable: bool) -> None:
        self.router.report_holder(name, is_reachable=is_reachable)

    async def acquire(self, digest: Digest) -> None:
        """Wait for a grant of a layer, or renew it. Call this before each read.

        Raises:
            RoutingError: no peer has the layer, or none grants it within `WAIT_TIMEOUT`.
        """
        holder = self._grant[1] if self._grant is not None and self._grant[0] == digest else None
        if holder is not None and (
            trio.current_time() < self._renew_at or await self._ask(holder, digest) is GrantStatus.GRANTED
        ):
            return
        self._grant, started_at = None, trio.current_time()
        try:
            while not await self._ask_holders(digest):
                self.is_waiting, waited = True, trio.current_time() - started_at
                if waited >= WAIT_TIMEOUT:
                    raise AllHoldersFailedError(
                        digest, ["its holders are busy with other nodes that warm it"]
                    )
                await trio.sleep(min(RENEW_INTERVAL, max(MIN_POLL_INTERVAL, POLL_BACKOFF * waited)))
        finally:
            self.is_waiting = False

    async def _ask_holders(self, digest: Digest) -> bool:
        refusals: dict[Peer, GrantStatus] = {}
        for holder in (await self.router.lookup(digest)).holders:
            refusals[holder] = await self._ask(holder, digest)
            if refusals[holder] is GrantStatus.GRANTED:
                return True
        if GrantStatus.BUSY in refusals.values():
            return False
        for holder, verdict in refusals.items():
            if verdict is GrantStatus.SPENT:
                return await self._ask(holder, digest, insists=True) is GrantStatus.GRANTED
        raise AllHoldersFailedError(digest, [f"{one.name}: no response, or no copy" for one in refusals])

    async def _ask(self, holder: Peer, digest: Digest, *, insists: bool = False) -> GrantStatus:
        match status := await self.ask(holder, encode(_Request(str(digest), insists))):
            case GrantStatus.GRANTED:
                self._grant, self._renew_at = (digest, holder), trio.current_time() + RENEW_INTERVAL
                return GrantStatus.GRANTED
            case GrantStatus.BUSY | GrantStatus.SPENT:
                return GrantStatus(status)
            case _:
                return GrantStatus.MISSING
