"""Keeps each node's traffic totals across restarts, and in the cluster's sum after the node is gone.

A node saves its totals in its state directory, and sends them to a few other members, its *witnesses*. Each
status report carries the member's own totals and those that it witnessed. Totals only grow, so the largest
copy is the newest (a grow-only counter).
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from spegel_gossip.diagnostics.cluster.collector import REQUEST_TIMEOUT
from spegel_gossip.diagnostics.cluster.reports import NodeTraffic
from spegel_gossip.interfaces.messages import decode_untrusted, encode
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.ledger.downloads import Origin
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.durable import StateFile

TRAFFIC_PATH: Final = "/report/traffic"
FILE_NAME: Final = "traffic.json"
MAX_FILE_BYTES: Final = 1 << 20

WITNESSES: Final = 3

MAX_WITNESSED: Final = 64
"""Maximum number of other nodes' totals that a node keeps. Those that changed longest ago are dropped."""

SYNC_INTERVAL: Final = 5.0
"""Seconds between saving and sending changed totals. The end of a pull triggers both at once."""


def cluster_totals(copies: Iterable[NodeTraffic]) -> tuple[int, int]:
    """Return the bytes from registries and from peers, counting each node's newest totals once."""
    newest = {(copy.node, copy.since_ms): copy for copy in sorted(copies, key=lambda copy: copy.total)}
    return sum(copy.upstream for copy in newest.values()), sum(copy.peers for copy in newest.values())


class Traffic:
    def __init__(self, node: str, ledger: Ledger, state_dir: Path, *, now_ms: int) -> None:
        self._totals = ledger.downloads.totals
        loss = "after a restart, this node counts its registry traffic from zero"
        self._file = StateFile(state_dir / FILE_NAME, max_bytes=MAX_FILE_BYTES, loss=loss)
        saved = self._file.read(_parse_untrusted) or []
        # The first entry belongs to another node if the state directory was cloned with a machine image.
        self._at_startup = (
            saved.pop(0) if saved and saved[0].node == node else NodeTraffic(node, now_ms, 0, 0)
        )
        self._witnessed: BoundedTable[tuple[str, int], NodeTraffic] = BoundedTable(MAX_WITNESSED)
        for copy in saved:
            self._witness(copy)
        self._saved = self.copies()
        self._sent: dict[str, NodeTraffic] = {}
        self._is_due = trio.Event()
        ledger.on_pulled.append(lambda *_: self._is_due.set())

    @property
    def own(self) -> NodeTraffic:
        upstream, before = self._totals[Origin.UPSTREAM], self._at_startup
        peers = self._totals.total() - upstream
        return replace(before, upstream=before.upstream + upstream, peers=before.peers + peers)

    def copies(self) -> tuple[NodeTraffic, ...]:
        """Return this node's totals, followed by those that it witnessed."""
        return (self.own, *self._witnessed.values())

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        copy = decode_untrusted(request.body, NodeTraffic, what="traffic totals")
        if copy.node == request.sender:
            self._witness(copy)
        await exchange.respond(200, sealed=True)

    async def run(self, client: PeerClient, other_members: Callable[[], Sequence[Peer]]) -> None:
        try:
            while True:
                with trio.move_on_after(SYNC_INTERVAL):
                    await self._is_due.wait()
                self._is_due = trio.Event()
                async with trio.open_nursery() as nursery:
                    if (own := self.own).total:
                        for witness in self._witnesses(other_members()):
                            if self._sent.get(witness.name) != own:
                                nursery.start_soon(self._send, client, witness, own)
                    if (copies := self.copies()) != self._saved:
                        await trio.to_thread.run_sync(self._save, copies)
        finally:
            if (copies := self.copies()) != self._saved:
                self._save(copies)

    def _witnesses(self, members: Sequence[Peer]) -> list[Peer]:
        node = self._at_startup.node
        chosen = heapq.nsmallest(WITNESSES, members, key=lambda peer: name_hash(f"{node}/{peer.name}"))
        self._sent = {peer.name: self._sent[peer.name] for peer in chosen if peer.name in self._sent}
        return chosen

    async def _send(self, client: PeerClient, witness: Peer, own: NodeTraffic) -> None:
        # Any response counts: a release without this route cannot be a witness, however often it is asked.
        with suppress(WireError):
            await client.call(witness, "POST", TRAFFIC_PATH, body=encode(own), timeout=REQUEST_TIMEOUT)
            self._sent[witness.name] = own

    def _witness(self, copy: NodeTraffic) -> None:
        key = copy.node, copy.since_ms
        if key not in self._witnessed or copy.total > self._witnessed[key].total:
            self._witnessed[key] = copy

    def _save(self, copies: tuple[NodeTraffic, ...]) -> None:
        self._file.write(msgspec.json.encode(copies))
        self._saved = copies


def _parse_untrusted(data: bytes) -> list[NodeTraffic]:
    try:
        return msgspec.json.decode(data, type=list[NodeTraffic])
    except (msgspec.DecodeError, RecursionError) as exc:
        raise ValueError(f"malformed {FILE_NAME}: {exc}") from exc
