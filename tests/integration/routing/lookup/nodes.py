"""Nodes on loopback with both peer sockets and a router; membership is fed by hand."""

import random
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from fakes.memory_store import MemoryStore
from fakes.swim_values import make_detail
from lab.process import WAIT_TIMEOUT
from spegel_gossip.diagnostics.admin.shapes import PurgeShape
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.keys import Key, pack_key
from spegel_gossip.membership.clock import ClusterClock
from spegel_gossip.membership.declarations.driver import Declarations
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.datagrams import DatagramKind, Datagrams
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.node.declarations import DeclarationControl
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.routing.lookup.choice import HolderChoice
from spegel_gossip.routing.lookup.holdings import Holdings
from spegel_gossip.routing.lookup.indexer import ImageIndexer
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.routing.lookup.shared_content import SharedContent
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.events import MemberDied, MemberJoined, NoteReceived
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.swim.member import Member, MemberRecord, MemberState

LOGIN = ResolvePolicies.parse([".=login"])


class CountingDatagrams(Datagrams):
    """Counts what is sent, and loses all of it on demand."""

    sent = 0
    is_blocked = False

    def send(self, kind: DatagramKind, body: bytes, *, to: Address, target: str) -> None:
        self.sent += 1
        if not self.is_blocked:
            super().send(kind, body, to=to, target=target)


def wall_time() -> float:
    """Return a Unix time that keeps step with trio's clock, because a purge's time depends on both."""
    return 1_800_000_000 + trio.current_time()


async def until_true(holds: Callable[[], bool]) -> None:
    """Wait for what happens elsewhere."""
    with trio.fail_after(WAIT_TIMEOUT):
        while True:
            if holds():
                return
            await trio.sleep(0.01)


@dataclass
class LookupNode:
    record: MemberRecord
    lookup: Lookup
    declarations: Declarations
    """Its random exchanges run only if a test starts them."""
    datagrams: CountingDatagrams
    server: PeerServer
    client: PeerClient
    scope: trio.CancelScope
    hidden_tags: dict[TagName, None] = field(default_factory=dict)
    notes: dict[str, bytes] = field(default_factory=dict)
    udp_blocked: dict[str, None] = field(default_factory=dict)
    """Members that membership reaches over TCP only."""

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def member(self) -> Member:
        return Member(self.record, MemberState.ALIVE, 1)

    @property
    def detail(self) -> MemberDetail:
        return make_detail(self.member)

    def owners(self, key: Key) -> tuple[str, ...]:
        return self.lookup.directory.owners(pack_key(key))

    async def purge(self, tag: TagName) -> PurgeShape:
        return await DeclarationControl(self.declarations).purge({"tag": str(tag)})

    def confirm(self, tag: TagName, digest: Digest, *, ahead: float = 0.0) -> None:
        """Record that the registry has just resolved a tag, on a clock that is `ahead` seconds fast."""
        fact = Fact(int(1000 * (wall_time() + ahead)), digest)
        self.lookup.facts.publish(FactKey(FactKind.CONFIRMED, str(tag)), fact)

    def meets(self, *others: LookupNode) -> None:
        """Have both sides know each other live."""
        for other in others:
            self.lookup.on_membership(MemberJoined(other.member))
            other.lookup.on_membership(MemberJoined(self.member))

    def buries(self, other: LookupNode) -> None:
        self.lookup.on_membership(MemberDied(other.member))

    def pings(self, other: LookupNode) -> None:
        """Take the note for a member there."""
        other.lookup.on_membership(NoteReceived(self.name, self.notes.get(other.name, b"")))


class Nodes:
    """Makes nodes and stops them at the end of the test."""

    def __init__(self, nursery: trio.Nursery, stack: ExitStack, keyring: Keyring) -> None:
        self._nursery = nursery
        self._stack = stack
        self._keyring = keyring
        self._made: dict[str, LookupNode] = {}

    async def make(
        self,
        name: str,
        *,
        zone: str = "",
        boot: int = 1,
        state_dir: Path | None = None,
        indexer: ImageIndexer | None = None,
        hears_declarations: bool = True,
        clock: Callable[[], float] = wall_time,
        keyring: Keyring | None = None,
        cluster: str = "test",
        policies: ResolvePolicies = LOGIN,
    ) -> LookupNode:
        sockets = open_peer_sockets("127.0.0.1", 0)
        self._stack.callback(sockets.close)
        credentials = Credentials(name=name, boot=boot, cluster=cluster, keyring=keyring or self._keyring)
        record = MemberRecord(name, boot, (Address("127.0.0.1", sockets.port),), zone)
        datagrams = CountingDatagrams(sockets.udp, credentials)
        server = PeerServer(sockets.tcp, credentials, clock=time.time)
        client = PeerClient(credentials, clock=time.time)
        self._stack.callback(client.close)
        hidden: dict[TagName, None] = {}
        notes: dict[str, bytes] = {}
        blocked: dict[str, None] = {}

        declarations = Declarations(
            node=name,
            cluster=cluster,
            state_dir=state_dir or Path(self._stack.enter_context(TemporaryDirectory())),
            client=client,
            server=server if hears_declarations else PeerServer(sockets.tcp, credentials, clock=time.time),
            members=lambda: [self._made[member].detail for member in lookup.directory.members],
            on_purged=lambda tag: lookup.on_purged(tag),
            keyring=lambda: credentials.keyring,
            clock=ClusterClock(clock, tuple),
            rng=random.Random(name),
        )
        rng = random.Random(name)
        lookup: Lookup = Lookup(
            record,
            datagrams=datagrams,
            client=client,
            server=server,
            set_note=notes.__setitem__,
            is_udp_blocked=blocked.__contains__,
            choice=HolderChoice(zone=zone, rng=rng, fails_over_tcp=lambda _name: False),
            shared=SharedContent(
                allows_tag=lambda tag: tag not in hidden,
                indexer=indexer or ImageIndexer(MemoryStore(), Holdings()),
                state_dir=state_dir,
            ),
            purge_of=declarations.purge_of,
            policies=policies,
            rng=rng,
            state_dir=state_dir,
            spread_interval=0.05,
        )
        declarations.restore_purges(lookup.saved_tags.purged)
        scope = trio.CancelScope()
        node = self._made[name] = LookupNode(
            record, lookup, declarations, datagrams, server, client, scope, hidden, notes, blocked
        )
        await self._nursery.start(self._run, node)
        return node

    async def three(self) -> tuple[LookupNode, LookupNode, LookupNode]:
        """Return three nodes who know each other."""
        a, b, c = [await self.make(name) for name in ("a", "b", "c")]
        a.meets(b, c)
        b.meets(c)
        return a, b, c

    async def _run(self, node: LookupNode, *, task_status: trio.TaskStatus[None]) -> None:
        with node.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(node.datagrams.run)
                await nursery.start(node.server.run)
                await nursery.start(node.lookup.run)
                task_status.started()
