"""Nodes on loopback that take part in membership, with timers short enough for a test."""

import random
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import trio

from lab.process import WAIT_TIMEOUT
from spegel_gossip.membership.gossip.driver import Gossip
from spegel_gossip.membership.gossip.joining import Joiner, MemberCache, SeedFailure
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.datagrams import Datagrams
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.events import MembershipEvent, NoteReceived
from spegel_gossip.swim.member import MemberRecord, MemberState

FAST = SwimConfig(
    probe_interval=0.1,
    probe_timeout=0.05,
    gossip_interval=0.01,
    push_pull_interval=1.0,
    suspicion_alpha=4.0,
    suspicion_beta=1.0,
)
KEYRING = Keyring((bytes(range(32)),))


@dataclass(eq=False)
class GossipNode:
    """A running member, and the membership events that it received."""

    name: str
    address: Address
    gossip: Gossip
    joiner: Joiner
    member_cache: MemberCache
    client: PeerClient
    credentials: Credentials
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    events: list[MembershipEvent] = field(default_factory=list)
    _happened: trio.Event = field(default_factory=trio.Event)

    def record(self, event: MembershipEvent) -> None:
        self.events.append(event)
        self._happened.set()
        self._happened = trio.Event()

    async def until(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(WAIT_TIMEOUT):
            while not condition():
                await self._happened.wait()

    async def until_live(self, *names: str) -> None:
        await self.until(lambda: self.live() == set(names))

    async def until_told(self, wanted: type[MembershipEvent], name: str) -> None:
        await self.until(lambda: name in self.told(wanted))

    def told(self, wanted: type[MembershipEvent]) -> list[str]:
        return [
            event.name if isinstance(event, NoteReceived) else event.member.name  # type: ignore[union-attr] # callers ask for events about members
            for event in self.events
            if isinstance(event, wanted)
        ]

    def seed_failures(self) -> list[SeedFailure]:
        return self.gossip.seed_failures(self.joiner.seeds)

    def live(self) -> set[str]:
        return {member.name for member in self.gossip.members() if member.is_live}

    def state_of(self, name: str) -> MemberState | None:
        member = self.gossip.get(name)
        return None if member is None else member.state

    def crash(self) -> None:
        """Stop without announcing the departure."""
        self.scope.cancel()

    async def stop(self) -> None:
        """Stop without announcing the departure, and wait for the sockets to close."""
        self.crash()
        await self.ended.wait()


class Nodes:
    """Starts nodes, and stops them when the test ends."""

    def __init__(self, nursery: trio.Nursery, stack: ExitStack, state_dir: Path) -> None:
        self._nursery = nursery
        self._stack = stack
        self._state_dir = state_dir
        self._made = 0

    async def start(
        self,
        name: str,
        seeds: Sequence[Address] = (),
        *,
        keyring: Keyring | None = KEYRING,
        accepts_plaintext: bool = False,
        cluster: str = "test",
        port: int = 0,
        config: SwimConfig = FAST,
        seed_hosts: Sequence[str] = (),
        is_deaf: bool = False,
        directory: str = "",
        clock: Callable[[], float] = time.time,
        hosts: Sequence[str] = ("127.0.0.1",),
        listens_on: str = "::",
    ) -> GossipNode:
        """Start a node.

        Args:
            name: the member name
            seeds: the addresses to join through
            keyring: None for plaintext
            accepts_plaintext: whether to accept plaintext despite having a keyring
            cluster: the cluster name
            port: the peer port, or 0 for any free port
            config: the SWIM parameters
            seed_hosts: the node's own hosts, to use as additional seeds
            is_deaf: whether the node receives no datagrams
            directory: the state directory, which defaults to the node's name
            clock: returns the node's Unix time
            hosts: the addresses to advertise
            listens_on: the address to bind
        """
        self._made += 1
        sockets = open_peer_sockets(listens_on, port)
        state_dir = self._state_dir / (directory or name)
        state_dir.mkdir(exist_ok=True)
        member_cache = MemberCache(state_dir)
        addresses = tuple(Address(host, sockets.port) for host in hosts)
        address = addresses[0]
        record = MemberRecord(name, member_cache.next_boot(clock()), addresses)
        credentials = Credentials(name, record.boot, cluster, keyring, accepts_plaintext)
        datagrams = Datagrams(sockets.udp, credentials)
        server = PeerServer(sockets.tcp, credentials, clock=clock)
        client = PeerClient(credentials, clock=clock, on_unreachable=lambda name: gossip.request_failed(name))

        async def find_seeds() -> Sequence[Address]:
            return [*seeds, *(Address(host, address.port) for host in seed_hosts)]

        told: list[Callable[[MembershipEvent], None]] = []
        rng = random.Random(self._made)
        gossip = Gossip(
            record,
            config,
            rng,
            credentials=credentials,
            datagrams=datagrams,
            server=server,
            client=client,
            member_cache=member_cache,
            on_event=lambda event: told[0](event),
            clock=clock,
        )
        joiner = Joiner(
            gossip, member_cache, rng, find_seeds=find_seeds, known_seeds=tuple, discovers_all_nodes=False
        )
        node = GossipNode(name, address, gossip, joiner, member_cache, client, credentials)
        told.append(node.record)

        async def run(*, task_status: trio.TaskStatus[None]) -> None:
            try:
                with node.scope:
                    async with trio.open_nursery() as nursery:
                        if not is_deaf:
                            await nursery.start(datagrams.run)
                        await nursery.start(server.run)
                        await nursery.start(gossip.run, joiner)
                        task_status.started()
            finally:
                client.close()
                sockets.close()
                node.ended.set()

        await self._nursery.start(run)
        return node
