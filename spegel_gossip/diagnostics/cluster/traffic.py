"""Keeps each node's traffic totals across restarts, and in the cluster's sum after the node is gone.

A node saves its totals in its state directory, and sends them to a few other members, its *backups*. Each
status report carries the member's own totals and its copies of others'. Totals only grow, so the largest
copy is the newest (a grow-only counter). Backups also keep the node's recent pulls, so that a roll-out
still adds up after one of its nodes has died or restarted.
"""

import heapq
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import asdict, astuple, replace
from prometheus_client import Counter

from spegel_gossip.diagnostics.cluster.collector import REPORT_TIMEOUT
from spegel_gossip.diagnostics.cluster.reports import NodeTraffic, PullProgress, TrafficUpdate, milliseconds
from spegel_gossip.interfaces.messages import capped, decode_saved, decode_untrusted, encode
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.ledger.downloads import SourceKind
from spegel_gossip.ledger.pulls import PULL_TTL, Ledger, LedgerListener, PullRecord
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.durable import StateFile
from spegel_gossip.util.saved_table import StateWriter
from spegel_gossip.util.wakeups import next_beat

TRAFFIC_PATH: Final = "/report/traffic"
FILE_NAME: Final = "traffic.json"
MAX_FILE_BYTES: Final = 1 << 20

BACKUPS: Final = 3

MAX_COPIED_TOTALS: Final = 64
"""Maximum number of other nodes' totals that a node keeps.

At the limit, those that changed longest ago are dropped, so the cluster's total may lose a departed node.
"""

MAX_COPIED_PULLS: Final = 128
"""At the limit, the status page may lose a departed node's pull."""

SYNC_INTERVAL: Final = 5.0
"""Seconds between saving and sending changed totals. The end of a pull triggers both at once."""

MIN_SYNC_INTERVAL: Final = 1.0
"""Seconds for which further pulls then share one update, because each update lists all recent pulls."""

CROSS_ZONE_BYTES = Counter(
    "spegel_gossip_cross_zone_bytes",
    "Bytes received from peers in other topology zones, including warm images and spare copies. A transfer "
    "counts only if both nodes have a zone.",
)


class ClusterTraffic:
    """The newest totals of each node that the members report."""

    def __init__(self, copies: Iterable[NodeTraffic] = ()) -> None:
        # A months-old cluster of thousands remembers 80,000 nodes, so an entry is kept small.
        self._newest: dict[int, tuple[int, int, int]] = {}
        self.add(copies)

    def add(self, copies: Iterable[NodeTraffic]) -> None:
        for copy in copies:
            if copy.version > sum(self._newest.get(key := hash((copy.node, copy.since_ms)), ())):
                self._newest[key] = copy.upstream, copy.peers, copy.cross_zone

    def totals(self) -> tuple[int, int, int]:
        """Return the bytes from registries, from peers and across zones."""
        upstream, peers, cross_zone = (sum(one[at] for one in self._newest.values()) for at in range(3))
        return upstream, peers, cross_zone


@dataclass(slots=True)
class _CopiedPull:
    pull: PullProgress
    received_at: float
    is_forgotten: bool = False
    """Whether the node's latest update lacks the pull, as after a restart."""

    def at(self, now: float) -> PullProgress:
        age_ms = min(self.pull.age_ms + milliseconds(now - self.received_at), 2**63)
        return replace(self.pull, state="done" if self.pull.state == "done" else "stalled", age_ms=age_ms)


class Traffic(LedgerListener):
    def __init__(
        self,
        node: str,
        ledger: Ledger,
        state_dir: Path,
        *,
        now_ms: int,
        is_remote: Callable[[str], bool],
        pulls: Callable[[], tuple[PullProgress, ...]],
    ) -> None:
        """`is_remote` returns whether a peer is in another zone. `pulls` returns this node's recent pulls."""
        self._totals = ledger.downloads.totals
        self._is_remote = is_remote
        self._pulls = pulls
        self._cross_zone = 0
        loss = "after a restart, this node counts its registry traffic from zero"
        file = StateFile(state_dir / FILE_NAME, max_bytes=MAX_FILE_BYTES, loss=loss)
        self._writer = StateWriter(file)
        saved = file.read(_parse_untrusted) or []
        # The first entry belongs to another node if the state directory was cloned with a machine image.
        self._at_startup = (
            saved.pop(0) if saved and saved[0].node == node else NodeTraffic(node, now_ms, 0, 0)
        )
        self._copied_totals: BoundedTable[tuple[str, int], NodeTraffic] = BoundedTable(MAX_COPIED_TOTALS)
        self._copied_pulls: BoundedTable[tuple[str, str], _CopiedPull] = BoundedTable(MAX_COPIED_PULLS)
        for copy in saved:
            self._keep_copy(copy)
        self._saved = self.copies()
        self._sent: dict[str, NodeTraffic] = {}
        self._is_due = trio.Event()

    @property
    def own(self) -> NodeTraffic:
        upstream, before = self._totals[SourceKind.UPSTREAM], self._at_startup
        peers = self._totals.total() - upstream
        return replace(
            before,
            upstream=capped(before.upstream + upstream),
            peers=capped(before.peers + peers),
            cross_zone=capped(before.cross_zone + self._cross_zone),
        )

    def copies(self) -> tuple[NodeTraffic, ...]:
        """Return this node's totals, followed by its copies of other nodes' totals."""
        return (self.own, *self._copied_totals.values())

    def orphaned_pulls(self, live: Container[str], now: float) -> tuple[tuple[str, PullProgress], ...]:
        """Return the copies of recent pulls that their own nodes no longer report."""
        orphans = (
            (node, one.at(now))
            for (node, _), one in self._copied_pulls.items()
            if one.is_forgotten or node not in live
        )
        return tuple(
            (node, pull) for node, pull in orphans if pull.age_ms - pull.download_ms < milliseconds(PULL_TTL)
        )

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        update = decode_untrusted(request.body, TrafficUpdate, what="traffic totals")
        if update.node == request.sender:
            self._keep_copy(NodeTraffic(*astuple(update)[:-1]))
            for (node, _), known in self._copied_pulls.items():
                known.is_forgotten |= node == update.node
            # A pull without bytes adds nothing to a roll-out. A running pull may still change its name.
            for pull in (pull for pull in update.pulls if pull.links):
                self._copied_pulls[update.node, pull.digest] = _CopiedPull(pull, trio.current_time())
        await exchange.respond(200, sealed=True)

    async def run(self, client: PeerClient, other_members: Callable[[], Sequence[Peer]]) -> None:
        try:
            while True:
                with trio.move_on_at(next_beat(SYNC_INTERVAL)):
                    await self._is_due.wait()
                follows_pull, self._is_due = self._is_due.is_set(), trio.Event()
                async with trio.open_nursery() as nursery:
                    if (own := self.own).version:
                        body = b""
                        for backup in self._backups(other_members()):
                            if self._sent.get(backup.name) != own:
                                body = body or encode(TrafficUpdate(**asdict(own), pulls=self._pulls()))
                                nursery.start_soon(_send, client, backup, own, body, self._sent)
                    self._put_changes()
                    with trio.move_on_after(SYNC_INTERVAL):
                        await self._writer.flush()
                if follows_pull:
                    await trio.sleep(MIN_SYNC_INTERVAL)
        finally:
            self._put_changes()
            await self._writer.flush_on_exit()

    def on_pulled(self, name: Reference, pull: PullRecord, layers: int) -> None:  # noqa: ARG002
        self._sent = {}  # The pull's state has changed, even if the totals have not.
        self._is_due.set()

    def on_received(self, peer: str, count: int) -> None:
        if self._is_remote(peer):
            self._cross_zone += count
            CROSS_ZONE_BYTES.inc(count)

    def _backups(self, members: Sequence[Peer]) -> list[Peer]:
        node = self._at_startup.node
        chosen = heapq.nsmallest(BACKUPS, members, key=lambda peer: name_hash(f"{node}/{peer.name}"))
        self._sent = {peer.name: self._sent[peer.name] for peer in chosen if peer.name in self._sent}
        return chosen

    def _keep_copy(self, copy: NodeTraffic) -> None:
        key = copy.node, copy.since_ms
        if key not in self._copied_totals or copy.version > self._copied_totals[key].version:
            self._copied_totals[key] = copy

    def _put_changes(self) -> None:
        if (copies := self.copies()) != self._saved:
            self._writer.put(lambda: msgspec.json.encode(copies))
            self._saved = copies


async def _send(
    client: PeerClient, backup: Peer, own: NodeTraffic, body: bytes, sent: dict[str, NodeTraffic]
) -> None:
    with suppress(WireError):
        await client.call(backup, "POST", TRAFFIC_PATH, body=body, timeout=REPORT_TIMEOUT)
        sent[backup.name] = own


def _parse_untrusted(data: bytes) -> list[NodeTraffic]:
    return decode_saved(data, list[NodeTraffic], what=FILE_NAME)
