"""This node's way into the swarm (`FetchRouter`), with a test in the place of the owners."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import trio

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.interfaces.routing import FetchLeasedError, Holders, NoHolderError, Peer
from spegel_gossip.interfaces.transfer import SlotYieldedError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.messages import KeyResult
from spegel_gossip.routing.swarm.messages import FetchNeed, FetchRequest, FetchResponse, Verdict
from spegel_gossip.routing.swarm.node import SwarmNode
from spegel_gossip.routing.swarm.request import NextAction, SwarmRequest
from spegel_gossip.swim.names import name_hash

OWNER = "owner"
IN_LINE = Digest.of(b"a blob whose lease waits for a slot")


class OneOwner:
    """A cluster in which one other member looks after every blob (`swarm.node.Surroundings`)."""

    name = "me"

    def __init__(self) -> None:
        self.peers: dict[int, Peer] = {}
        """The sources that were named, by the hashes of their names."""

    @property
    def members(self) -> Mapping[str, str]:
        return {self.name: "", OWNER: ""}

    def name_of(self, hashed: int) -> str | None:
        return self.peers[hashed].name

    def owners(self, key: PackedKey) -> tuple[str, ...]:
        return (OWNER,)

    def live_owners(self, key: PackedKey) -> tuple[str, ...]:
        return (OWNER,)

    def former_owner(self, key: PackedKey, now: float) -> str | None:
        return None

    def has_advertised(self, key: PackedKey, *, to: str = "") -> bool:
        return False

    def lookup_locally(self, key: PackedKey, now: float, unix_ms: int) -> KeyResult:
        return KeyResult(is_young=False, has_same_view=True)


class ScriptedOwner:
    """Names a source to each question, as whoever inherits says; the node's own part is the product's."""

    def __init__(self, size: int, *, depth: int | None = None) -> None:
        """Know how long blobs are, and how far from the registry sources are; None: they have it all."""
        self.size = size
        self.depth = depth
        self.stall_timeout: float | None = None
        """Seconds of silence that a growing source may have, where its depth shall not say it."""

        self.needs: list[FetchNeed] = []
        self.gone: list[Digest] = []
        self.leases = False
        """Whether one that gives way gets a lease."""

        self._cluster = OneOwner()
        self.node = SwarmNode(self._cluster, first_id=1)

    async def source(self, digest: Digest, need: FetchNeed) -> Peer | None:
        """Return whom to read from; None where this node is to fetch the blob."""
        raise NotImplementedError

    def want_slot(self, *, since: float = 0.0) -> None:
        """Have a lease of this node wait for a slot, for so many seconds already."""
        now = trio.current_time() - since
        self.node.downloads.requested(IN_LINE, offset=0, total=self.size, now=now)
        self.node.downloads.leased(IN_LINE, 1, now=now)

    async def find(self, request: SwarmRequest) -> Holders:
        """Return whom to read a blob from."""
        self.node.request_source(request, trio.current_time(), 0)
        try:
            while request.next_action is None:
                await self._go_on(request)
        finally:
            self.node.cancel(request)
        match request.next_action:
            case NextAction.READ:
                if self.stall_timeout is not None:
                    request.source = replace(request.source, stall_timeout=self.stall_timeout)
                peer = self._cluster.peers[name_hash(request.source.name)]
                return Holders(request.digest, (peer,), request.source.size)
            case NextAction.YIELD_SLOT:
                raise SlotYieldedError(request.digest, request.total)
            case NextAction.FETCH:
                raise FetchLeasedError(request.digest)
            case _:
                raise NoHolderError(request.digest)

    def request_aborted(self, digest: Digest) -> None:
        """Take in that a request ended before its blob did."""
        self.gone.append(digest)

    async def _go_on(self, request: SwarmRequest) -> None:
        asks = [message for _, message in self.node.messages_to_send() if isinstance(message, FetchRequest)]
        if asks:
            self.needs.append(request.lease_request.need)
            told = await self._told(asks[0], request)
            self.node.receive(told, OWNER, trio.current_time(), 0)
        else:
            await trio.sleep_until(request.lease_request.next_timer_at)
            self.node.handle_timer(trio.current_time(), 0)

    async def _told(self, ask: FetchRequest, request: SwarmRequest) -> FetchResponse:
        if ask.need.is_lease_only:
            return FetchResponse(ask.id, Verdict.LEASE if self.leases else Verdict.WAIT, token=1)
        peer = await self.source(request.digest, request.lease_request.need)
        if peer is None:
            return FetchResponse(ask.id, Verdict.LEASE, token=1)
        hashed = name_hash(peer.name)
        self._cluster.peers[hashed] = peer
        if self.depth is None:
            return FetchResponse(ask.id, Verdict.READ, (hashed,), size=self.size)
        return FetchResponse(ask.id, Verdict.ATTACH, (hashed,), size=self.size, stamp=9, depth=self.depth)
