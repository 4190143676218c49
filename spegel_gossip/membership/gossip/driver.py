"""The driver: the one holder of the membership engine.

Everybody else speaks to the engine through `Gossip`. Each of its methods that
changes something carries the effects out at once and moves the timer, so nobody has
to know that a call may make the next deadline earlier.
"""

from __future__ import annotations

import gc
import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from math import inf

import trio
from prometheus_client import REGISTRY

from spegel_gossip.membership.gossip.announcer import Announcer
from spegel_gossip.membership.gossip.findings import membership_findings, stranger_findings
from spegel_gossip.membership.gossip.metrics import GossipCollector, GossipStatus
from spegel_gossip.membership.gossip.seeking import FindSeeds, MemberMemory, SeedFailure, run_seeking
from spegel_gossip.membership.gossip.streams import PUSH_PULL_PATH, Streams
from spegel_gossip.membership.gossip.tcp_watch import (
    MAX_TRIED_AT_ONCE,
    PING_PATH,
    TcpTrouble,
    TcpWatch,
    try_over_tcp,
)
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.datagrams import DatagramKind, Datagrams, Sender
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.routing.interface import Peer
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.engine import Swim
from spegel_gossip.swim.events import (
    BootRaised,
    ClockDiffers,
    MemberDied,
    MemberJoined,
    MemberLeft,
    MembershipEvent,
    MemberUpdated,
)
from spegel_gossip.swim.introspection import MemberDetail, NameConflict
from spegel_gossip.swim.member import Member, MemberRecord, MemberState
from spegel_gossip.util.findings import Finding

FREEZE_STEP = 512
"""Members by which the table grows until what is there is set aside: a few thousand objects."""

LEAVE_TIMEOUT = 1.0
"""Seconds to tell the others that we go; whoever misses it hears it from the rest."""

OnEvent = Callable[[MembershipEvent], None]


class Gossip:
    """This node's membership of the cluster.

    The boot in its record may be raised once it hears what the cluster remembers; the
    credentials and the memory follow.
    """

    def __init__(
        self,
        record: MemberRecord,
        config: SwimConfig,
        rng: random.Random,
        *,
        credentials: Credentials,
        datagrams: Datagrams,
        server: PeerServer,
        client: PeerClient,
        memory: MemberMemory,
        find_seeds: FindSeeds,
        on_event: OnEvent,
        clock: Callable[[], float],
    ) -> None:
        """Register the handlers; nothing is sent before `run`.

        `find_seeds` is asked for ever and must not raise. `on_event` is told of every event, in order, and
        must not block. `clock` gives unix seconds. Datagrams are shortened to what the wire carries.
        """
        room = min(config.max_datagram_bytes, datagrams.max_body)
        self._engine = Swim(record, replace(config, max_datagram_bytes=room), rng)
        self._rng = rng
        self._credentials = credentials
        self._datagrams = datagrams
        self._client = client
        self._memory = memory
        self._find_seeds = find_seeds
        self._on_event = on_event
        self._clock = clock
        self._announcer = Announcer()
        self._long_lived = LongLived()
        self._nursery: trio.Nursery | None = None
        self._seeds: Sequence[Address] = ()
        self._is_settling = False
        self._sleeps_until = inf
        self._wake = trio.Event()
        self._left = trio.Event()
        self._streams = Streams(self._engine, client, self._announcer, self._settle)
        self._tcp_watch = TcpWatch(
            partial(try_over_tcp, client),
            rng=rng,
            peer_of=self._alive_peer,
            on_blocked=self._announcer.tell_blocked,
            on_open=self._announcer.tell_open,
        )
        client.on_unreachable = self._tcp_watch.doubt
        datagrams.handle(DatagramKind.GOSSIP, self._receive)
        server.route(PUSH_PULL_PATH, self._streams.answer_push_pull)
        server.route(PING_PATH, self._streams.answer_ping)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Take part until cancelled. Started: the first seeds are being looked for."""
        with ExitStack() as stack:
            collector = GossipCollector(self.status)
            REGISTRY.register(collector)
            stack.callback(REGISTRY.unregister, collector)
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                stack.callback(setattr, self, "_nursery", None)
                self._engine.start(trio.current_time())
                self._settle()
                nursery.start_soon(self._announcer.run)
                nursery.start_soon(self._memory.run, self.addresses_of_others, self._rng)
                nursery.start_soon(self._tcp_watch.run)
                nursery.start_soon(
                    run_seeking,
                    self._look_for_seeds,
                    self._join,
                    lambda: self._engine.n == 1,
                    self._memory,
                    self._rng,
                    lambda: self._announcer.tell_unreached(self.seed_failures()),
                )
                task_status.started()
                await self._run_timer()

    async def leave(self) -> None:
        """Tell the others that we go; `run` must still be running. At most `LEAVE_TIMEOUT`."""
        self._engine.leave(trio.current_time())
        self._settle()
        with trio.move_on_after(LEAVE_TIMEOUT):
            await self._left.wait()

    def set_note(self, member: str, note: bytes) -> None:
        """Have pings and acks to a member bear a note; empty for none."""
        self._engine.set_note(member, note)

    def change_record(self, record: MemberRecord) -> None:
        """Tell the others of new addresses, another zone or version of ours."""
        self._engine.change_record(record, trio.current_time())
        self._settle()

    @property
    def own(self) -> Member:
        """Ourselves, as the cluster is told."""
        return self._engine.own

    @property
    def has_reached_seed(self) -> bool:
        """Whether anybody else was ever met; readiness waits for it, but not for long."""
        return self._engine.has_company

    @property
    def is_only_seed(self) -> bool:
        """Whether the seeds that were found last are this node and nobody else: a cluster of one, so far."""
        return bool(self._seeds) and all(map(self._engine.is_own, self._seeds))

    def seed_failures(self) -> list[SeedFailure]:
        """Return which of the seeds that were looked for last are not reached, and why."""
        failures = self._streams.seed_failures
        return [failures[seed] for seed in self._seeds if seed in failures]

    @property
    def conflicts(self) -> tuple[NameConflict, ...]:
        """Other processes that live under our name."""
        return self._engine.conflicts

    def members(self) -> list[Member]:
        """Return all members, ourselves and the ex-members included."""
        return self._engine.members()

    def get(self, name: str) -> Member | None:
        """Return one member; None if it is unknown."""
        return self._engine.get(name)

    def is_udp_blocked(self, name: str) -> bool:
        """Return whether a member answers over TCP only."""
        return self._engine.is_udp_blocked(name)

    def tcp_trouble(self, name: str) -> TcpTrouble | None:
        """Return why this node does not reach a live member over TCP; None if it does, as far as is known."""
        return self._tcp_watch.trouble(name)

    def addresses_of_others(self) -> list[Address]:
        """Return where each live member is sent to."""
        # It may advertise one first that does not lead there from here.
        return [
            detail.address
            for detail in self._engine.details(trio.current_time())
            if detail.member.is_live and detail.member.name != self._credentials.name
        ]

    def fails_over_tcp(self, name: str) -> bool:
        """Return whether a request to a member failed and no try since has succeeded: read from others."""
        return self._tcp_watch.fails(name)

    def details(self) -> list[MemberDetail]:
        """Return all that is known of everybody."""
        return self._engine.details(trio.current_time())

    async def look(self) -> None:
        """Try the others over TCP, in a large cluster some of them: then `findings` is of this moment."""
        names = [member.name for member in self.members() if member.is_live and member.name != self.own.name]
        await self._tcp_watch.judge(self._rng.sample(names, min(len(names), MAX_TRIED_AT_ONCE)))

    def findings(self) -> list[Finding]:
        """Return what an operator should know of the membership."""
        return [
            *membership_findings(
                self.own.name, self.details(), self._tcp_watch.troubles(), self._engine.conflicts
            ),
            *stranger_findings(self._credentials.strangers),
        ]

    def status(self) -> GossipStatus:
        """Return how membership stands."""
        return GossipStatus(
            members=self.details(),
            tcp_blocked=len(self._tcp_watch.troubles()),
            local_health=self._engine.local_health,
            queue_length=self._engine.queue_length,
            streams_open=self._streams.under_way,
            counters=replace(self._engine.counters),
        )

    # What the network says.

    def _receive(self, body: bytes, sender: Sender) -> None:
        now = trio.current_time()
        try:
            # Each time, because it may have been set since.
            self._engine.set_clock(self._clock(), now)
            self._engine.receive_datagram(body, sender.address, sender.name, now)
        finally:
            self._settle()

    # What the engine wants.

    def _settle(self) -> None:
        """Carry out the engine's effects until there are none, and move the timer."""
        if self._is_settling:
            return  # called from `on_event`: the loop below goes on until all is done
        self._is_settling = True
        try:
            while self._carry_out():
                pass
        finally:
            self._is_settling = False
        next_at = self._engine.next_timer_at()
        if next_at is not None and next_at < self._sleeps_until:
            self._wake.set()
        if self._engine.has_left:
            self._left.set()

    def _carry_out(self) -> bool:
        datagrams, events = self._engine.datagrams_to_send(), self._engine.events()
        for datagram in datagrams:
            self._datagrams.send(DatagramKind.GOSSIP, datagram.data, to=datagram.to, target=datagram.target)
        if self._nursery is not None:
            for stream in self._engine.streams_to_open():
                self._streams.open(stream, self._nursery)
        for event in events:
            self._tell(event)
        return bool(events)

    def _tell(self, event: MembershipEvent) -> None:
        match event:
            case BootRaised(boot):
                self._credentials.boot = boot
                self._memory.remember_boot(boot)
            case ClockDiffers(member, seconds):
                self._client.set_clock_offset(member.name, seconds)
            case MemberJoined(member):
                self._memory.changed()
                self._long_lived.grown_to(self._engine.n)
                self._tcp_watch.joined(member.name)
                self._credentials.strangers.joined(member.name)
            case MemberUpdated(member):
                self._tcp_watch.gone(member.name)  # where it is now, nothing is known to fail
            case MemberDied(member) | MemberLeft(member):
                self._memory.changed()
                self._tcp_watch.gone(member.name)
            case _:
                pass
        self._announcer.tell(event)
        self._on_event(event)

    # Time.

    async def _run_timer(self) -> None:
        while True:
            self._wake = trio.Event()
            next_at = self._engine.next_timer_at()
            self._sleeps_until = inf if next_at is None else next_at
            with trio.move_on_at(self._sleeps_until):
                await self._wake.wait()
            self._engine.handle_timer(trio.current_time())
            self._settle()

    async def _look_for_seeds(self) -> Sequence[Address]:
        self._seeds = await self._find_seeds()
        return self._seeds

    def _join(self, seeds: Sequence[Address]) -> None:
        self._engine.join(seeds, trio.current_time())
        self._settle()

    def _alive_peer(self, name: str) -> Peer | None:
        detail = self._engine.detail(name, trio.current_time())
        if detail is None or detail.member.state is not MemberState.ALIVE:
            return None
        record = detail.member.record
        return Peer(name, record.zone, tuple(dict.fromkeys((detail.address, *record.addresses))))


class LongLived:
    """Sets aside what a growing table is made of, so that no collection goes through it.

    Five thousand members are forty thousand objects, and a full collection over them holds
    the loop for 8 ms; set aside in steps as they come, 0.5 ms. An entry that goes is freed
    all the same, since nothing in it refers back to it. What is lost is any cycle that is
    garbage at that very moment, which is why this happens only when the table is larger
    than it ever was: 32 times at most.
    """

    def __init__(self) -> None:
        self._most = 0

    def grown_to(self, members: int) -> None:
        """Take in how many members there are; cheap."""
        if members >= self._most + FREEZE_STEP:
            self._most = members
            gc.freeze()
