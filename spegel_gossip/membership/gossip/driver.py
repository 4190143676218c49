"""Connects the SWIM state machine (`swim.engine`) to sockets and timers.

All access to the state machine goes through `Gossip`. Each method that changes it also sends its queued
output and reschedules its timer, so callers do not have to.
"""

import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from math import inf

import trio
from prometheus_client import REGISTRY

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.gossip.distances import Distances
from spegel_gossip.membership.gossip.event_log import EventLog
from spegel_gossip.membership.gossip.findings import membership_findings, rejection_findings
from spegel_gossip.membership.gossip.inbound import (
    CONNECT_BACK_PATH,
    InboundCheck,
    request_connect_back,
    serve_connect_back,
)
from spegel_gossip.membership.gossip.joining import Joiner, MemberCache, SeedFailure
from spegel_gossip.membership.gossip.metrics import GossipCollector, GossipStatus
from spegel_gossip.membership.gossip.roster import DiscoveryRoster
from spegel_gossip.membership.gossip.streams import PUSH_PULL_PATH, Streams
from spegel_gossip.membership.gossip.tcp_watch import (
    MAX_SAMPLE,
    MAX_WATCHED,
    PING_PATH,
    TLS_PING_PATH,
    TcpFailure,
    TcpWatch,
    probe_tcp,
)
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.datagrams import DatagramKind, Datagrams, Sender
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerServer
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
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import Supervise, unsupervised
from spegel_gossip.util.findings import Finding
from spegel_gossip.util.wakeups import Alarm

LEAVE_TIMEOUT = 1.0
"""Maximum seconds spent announcing that this node is leaving. Other members then spread the news."""

type OnEvent = Callable[[MembershipEvent], None]


class Gossip:
    """Keeps this node in the cluster, and tracks the state of the other members.

    Each run of a node is identified by a boot number, which must increase with every restart. SWIM raises it
    if peers remember a higher one. This class then saves the new number and uses it in outgoing messages.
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
        member_cache: MemberCache,
        on_event: OnEvent,
        clock: Callable[[], float],
    ) -> None:
        """Register the datagram and HTTP handlers. Nothing is sent before `run` is called.

        `on_event` receives every event in order and must not block. `clock` returns Unix seconds.
        """
        room = min(config.max_datagram_bytes, datagrams.max_body)
        self._engine = Swim(record, replace(config, max_datagram_bytes=room), rng)
        self._rng = rng
        self._credentials = credentials
        self._datagrams = datagrams
        self._client = client
        self._member_cache = member_cache
        self._on_event = on_event
        self._clock = clock
        self._event_log = EventLog()
        self._nursery: trio.Nursery | None = None
        self._is_flushing = False
        self._alarm = Alarm()
        self._left = trio.Event()
        self.roster = DiscoveryRoster()
        self._streams = Streams(self._engine, client, self._flush)
        self._tcp_watch = TcpWatch(
            self._probe,
            rng=rng,
            peer_of=self._alive_peer,
            on_blocked=self._event_log.tcp_blocked,
            on_recovered=self._event_log.tcp_recovered,
        )
        self.distances = Distances(record.name, self._time_connection, rng)
        self._inbound = InboundCheck(partial(request_connect_back, client), self._sample_peers)
        self._source_hosts: BoundedTable[str, str] = BoundedTable(MAX_WATCHED)
        server.route(CONNECT_BACK_PATH, partial(serve_connect_back, client, self._known_peer))
        datagrams.handle(DatagramKind.GOSSIP, self._receive)
        server.route(PUSH_PULL_PATH, self._streams.serve_push_pull, method="POST")
        server.route(PING_PATH, self._streams.serve_ping)
        server.route(TLS_PING_PATH, self._streams.serve_ping)

    async def run(
        self,
        joiner: Joiner,
        supervise: Supervise = unsupervised,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the membership protocol until cancelled.

        `task_status` is signalled once `joiner` begins to look up the seeds.
        """
        with ExitStack() as stack:
            collector = GossipCollector(self.status)
            REGISTRY.register(collector)
            stack.callback(REGISTRY.unregister, collector)
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                stack.callback(setattr, self, "_nursery", None)
                self._engine.start(trio.current_time())
                self._flush()
                nursery.start_soon(supervise, "member-log", self._event_log.run)
                nursery.start_soon(
                    supervise, "member-cache", self._member_cache.run, self.addresses_of_others, self._rng
                )
                nursery.start_soon(supervise, "tcp-watch", self._tcp_watch.run)
                nursery.start_soon(supervise, "distances", self.distances.run)
                nursery.start_soon(supervise, "inbound-check", self._inbound.run, self._rng)
                nursery.start_soon(supervise, "joiner", joiner.run)
                task_status.started()
                await self._run_timer()

    def join(self, seeds: Sequence[Address], *, is_urgent: bool) -> None:
        self._engine.join(seeds, trio.current_time(), is_urgent=is_urgent)
        self._flush()

    def report_isolation(self, seeds: Sequence[Address]) -> None:
        self._event_log.seeds_unreachable(self.seed_failures(seeds))

    async def leave(self) -> None:
        """Announce our departure, waiting at most `LEAVE_TIMEOUT`. `run` must still be running."""
        self._engine.leave(trio.current_time())
        self._flush()
        with trio.move_on_after(LEAVE_TIMEOUT):
            await self._left.wait()

    def set_note(self, member: str, note: bytes) -> None:
        """Attach the bytes `note` to the SWIM pings and acks sent to `member`. Pass b"" to stop."""
        self._engine.set_note(member, note)

    def change_record(self, record: MemberRecord) -> None:
        """Announce a change of this node's addresses, zone or version."""
        self._engine.change_record(record, trio.current_time())
        self._flush()

    @property
    def own(self) -> Member:
        """This node's entry in the member table."""
        return self._engine.own

    @property
    def live_count(self) -> int:
        return self._engine.n

    @property
    def is_exchanging(self) -> bool:
        return self._streams.open_count > 0

    @property
    def awaits_members(self) -> bool:
        """Whether a table exchange is about to add members."""
        return self._streams.awaits_members

    async def wait_for_peer(self) -> None:
        """Wait until this node has known another member."""
        await self._inbound.has_joined.wait()

    @property
    def has_reached_seed(self) -> bool:
        """Whether this node has found a peer: another member is live, or a seed has responded."""
        return self._engine.has_company

    def is_own(self, address: Address) -> bool:
        return self._engine.is_own(address)

    def seed_failures(self, seeds: Sequence[Address]) -> list[SeedFailure]:
        """Return those of `seeds` that could not be reached, with the reasons."""
        failures = self._streams.seed_failures
        return [failures[seed] for seed in seeds if seed in failures]

    @property
    def conflicts(self) -> tuple[NameConflict, ...]:
        """Other processes that use this node's name."""
        return self._engine.conflicts

    def members(self) -> list[Member]:
        """Return all members, including this node and those that died or left."""
        return self._engine.members()

    def get(self, name: str) -> Member | None:
        return self._engine.get(name)

    def is_udp_blocked(self, name: str) -> bool:
        """Return whether a member responds over TCP only."""
        return self._engine.is_udp_blocked(name)

    def tcp_failure(self, name: str) -> TcpFailure | None:
        """Return why a live member is unreachable over TCP; None if no problem is known."""
        return self._tcp_watch.failure(name)

    def addresses_of_others(self) -> list[Address]:
        """Return the address in use for each other live member."""
        # A member's first advertised address may not be reachable from here.
        return [
            detail.address
            for detail in self._engine.details(trio.current_time())
            if detail.member.is_live and detail.member.name != self._credentials.name
        ]

    def fails_over_tcp(self, name: str) -> bool:
        """Return whether a TCP request to the member failed, and no TCP probe has succeeded since."""
        return self._tcp_watch.fails(name)

    def details(self) -> list[MemberDetail]:
        """Return the state and probe statistics of all members."""
        return self._engine.details(trio.current_time())

    async def check_connectivity(self) -> None:
        """Test TCP connections to and from other members now. A large cluster is only sampled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inbound.check)
            await self._tcp_watch.probe_now(peer.name for peer in self._sample_peers(MAX_SAMPLE))

    def request_failed(self, name: str) -> None:
        """Record that a request could not reach a member. Pass this to the `PeerClient`."""
        self._tcp_watch.request_failed(name)

    def probe_soon(self, name: str) -> None:
        """Schedule a TCP probe of a member, after a transfer from it failed."""
        self._tcp_watch.probe_soon(name)

    def findings(self) -> list[Finding]:
        return [
            *membership_findings(
                self.own.name,
                self._expected(),
                self._tcp_watch.failures(),
                self._engine.conflicts,
                own_port=self.own.record.addresses[0].port,
                local_health=self._engine.local_health,
            ),
            *self._inbound.findings(self.own.record.addresses),
            *rejection_findings(self._credentials.rejected_peers),
        ]

    def status(self) -> GossipStatus:
        return GossipStatus(
            members=self._expected(),
            tcp_blocked=len(self._tcp_watch.failures()),
            local_health=self._engine.local_health,
            queue_length=self._engine.queue_length,
            streams_open=self._streams.open_count,
            counters=replace(self._engine.counters),
        )

    def _expected(self) -> list[MemberDetail]:
        return [detail for detail in self.details() if not self.roster.is_removed(detail.member)]

    def _receive(self, body: bytes, sender: Sender) -> None:
        self._source_hosts[sender.name] = sender.address.host
        now = trio.current_time()
        try:
            # The wall clock may have been stepped since the last datagram.
            self._engine.set_clock(self._clock(), now)
            self._engine.receive_datagram(body, sender.address, sender.name, now)
            if (round_trip := self._engine.take_round_trip()) is not None:
                self.distances.acked(*round_trip)
        finally:
            self._flush()

    def _flush(self) -> None:
        """Send SWIM's queued messages, dispatch its events and reschedule its timer."""
        if self._is_flushing:
            return  # re-entered from `on_event`; the outer call drains the effects
        self._is_flushing = True
        try:
            while self._apply_effects():
                pass
        finally:
            self._is_flushing = False
        self._alarm.move_to(self._next_timer_at())
        if self._engine.has_left:
            self._left.set()

    def _apply_effects(self) -> bool:
        datagrams, events = self._engine.datagrams_to_send(), self._engine.events()
        for datagram in datagrams:
            self._datagrams.send(DatagramKind.GOSSIP, datagram.data, to=datagram.to, target=datagram.target)
        if self._nursery is not None:
            for stream in self._engine.streams_to_open():
                self._streams.open(stream, self._nursery)
        for event in events:
            self._dispatch(event)
        return bool(events)

    def _dispatch(self, event: MembershipEvent) -> None:
        match event:
            case BootRaised(boot):
                self._credentials.boot = boot
                self._member_cache.boot = boot
                self._member_cache.changed()
            case ClockDiffers(member, seconds):
                self._client.set_clock_offset(member.name, seconds)
            case MemberJoined(member):
                self._member_cache.changed()
                self._tcp_watch.joined(member.name)
                self.distances.put(_peer_of(member))
                self._inbound.has_joined.set()
                self._credentials.rejected_peers.joined(member.name)
            case MemberUpdated(member):
                self._tcp_watch.forget(member.name)  # its addresses may have changed
                self.distances.put(_peer_of(member))
            case MemberDied(member) | MemberLeft(member):
                self._member_cache.changed()
                self._tcp_watch.forget(member.name)
                self.distances.remove(member.name)
            case _:
                pass
        self._event_log.record(event)
        self._on_event(event)

    def _next_timer_at(self) -> float:
        return inf if (at := self._engine.next_timer_at()) is None else at

    async def _run_timer(self) -> None:
        while True:
            await self._alarm.sleep_until(self._next_timer_at())
            self._engine.handle_timer(trio.current_time())
            self._flush()

    async def _probe(self, peer: Peer) -> TcpFailure | None:
        failure = await probe_tcp(self._client, peer)
        source = self._source_hosts.get(peer.name, "")
        if failure is None or source in {address.host for address in peer.addresses}:
            return failure
        return replace(failure, source_host=source)

    async def _time_connection(self, peer: Peer) -> float | None:
        try:
            return await self._client.time_connection(peer, PING_PATH)
        except WireError:
            return None

    def _sample_peers(self, count: int) -> list[Peer]:
        alive = [member.name for member in self.members() if member.state is MemberState.ALIVE]
        names = [name for name in alive if name != self._credentials.name]
        return list(filter(None, map(self._alive_peer, self._rng.sample(names, min(count, len(names))))))

    def _known_peer(self, name: str) -> Peer | None:
        member = self.get(name)
        return None if member is None else _peer_of(member)

    def _alive_peer(self, name: str) -> Peer | None:
        detail = self._engine.detail(name, trio.current_time())
        if detail is None or detail.member.state is not MemberState.ALIVE:
            return None
        return Peer.of(detail)


def _peer_of(member: Member) -> Peer:
    return Peer(member.name, member.record.zone, member.record.addresses)
