"""Simulates many directory engines on a seeded, lossy network in virtual time.

SWIM is not simulated. Each member learns of a membership change after a random delay, and record checksums
are exchanged periodically as they would be on pings.
"""

import heapq
import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import reduce
from operator import xor
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.codec import decode_untrusted, encode
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.hedged_lookup import (
    LOOKUP_TIMEOUT,
    HedgedLookup,
    LookupOutcome,
    query_order,
    view_of,
)
from spegel_gossip.routing.directory.messages import (
    Advertise,
    KeyResult,
    LookupKey,
    LookupPurpose,
    LookupRequest,
    LookupResponse,
    Message,
    Outgoing,
    Record,
    Summary,
    record_hash,
)
from spegel_gossip.swim.names import name_hash

MAX_DATAGRAM: Final = 1_100
GOSSIP_DELAY: Final = 3.0
"""Seconds within which every member learns of a membership change."""

JOIN_DELAY: Final = 0.5
"""Seconds within which a new member receives the full member list."""

MAX_RINGS: Final = 256
"""Number of rings cached for reuse by other members."""

MAX_DUPLICATE_DELAY: Final = 30.0
"""Maximum delay in seconds of a duplicated packet. Tombstones are kept for longer."""

PING_INTERVAL: Final = 1.0


@dataclass(slots=True)
class SimMember:
    """A simulated member: its directory engine and the contents of its store."""

    engine: Directory
    boot: int
    zone: str
    held: dict[PackedKey, None] = field(default_factory=dict)
    notes: dict[str, bytes] = field(default_factory=dict)
    wake_at: float | None = None


class SimDirectories:
    """The simulated cluster. Datagrams are lost at random, and `cut` partitions the network."""

    def __init__(self, *, seed: int, loss: float = 0.0, max_delay: float = 0.05) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.members: dict[str, SimMember] = {}
        self.loss = loss
        self.cut: Callable[[str, str], bool] = lambda _from, _to: False
        self.duplication = 0.0
        """The share of messages that arrive twice, the second time up to `MAX_DUPLICATE_DELAY` later."""

        self.slow: dict[str, float] = {}
        """Extra latency in seconds for all packets to and from a member."""

        self.delivered: Callable[[str, str, Advertise], None] = lambda _from, _to, _message: None
        """Called after each advertisement is processed."""

        self.packets = 0
        self.records_sent = 0
        self._max_delay = max_delay
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._boots = 0
        self._started: list[str] = []
        self._dying: dict[str, SimMember] = {}
        self._rings: dict[object, Ring] = {}
        self.detection = 0.0
        """The failure detection delay: seconds until the first member learns of a death."""

    def start(self, name: str, *, zone: str = "", boot: int | None = None) -> SimMember:
        """Start or restart a member, and introduce it to the cluster.

        If `boot` is an earlier boot number, the other members see no restart until `raise_boot` is called.
        """
        member = self.make(name, zone, boot=boot)
        self.after(self.rng.uniform(0.0, JOIN_DELAY), lambda: self._join(member))
        for other in list(self.members.values()):
            if other is not member:
                self._notify_alive(other, member)
        self.begin(member)
        return member

    def make(self, name: str, zone: str = "", *, boot: int | None = None) -> SimMember:
        """Create a member that is unknown to the cluster, and idle until `begin` is called."""
        self._boots += 1
        rng = random.Random(self.rng.getrandbits(64))
        boot = self._boots if boot is None else boot
        engine = Directory(name, boot, zone, max_datagram=MAX_DATAGRAM, rng=rng)
        if name not in self._started:
            self._started.append(name)
        member = self.members[name] = SimMember(engine, boot, zone)
        engine.start(self.now)
        return member

    def begin(self, member: SimMember) -> None:
        """Start a member's pings and timers."""
        name = member.engine.name
        self.after(self.rng.uniform(0.0, PING_INTERVAL), lambda: self._ping(name, member))
        self._drive(name)

    def raise_boot(self, name: str) -> None:
        """Raise a running member's boot number, as happens when gossip shows that it was used before."""
        member = self.members[name]
        self._boots += 1
        member.boot = self._boots
        member.engine.boot_raised(member.boot, self.now)
        for other in list(self.members.values()):
            if other is not member:
                self._notify_alive(other, member)
        self._drive(name)

    def stop(self, name: str) -> None:
        """Crash a member. The other members detect the failure after a delay."""
        gone = self._dying[name] = self.members.pop(name)
        self.after(self.detection + GOSSIP_DELAY, lambda: self._finish_removal(name, gone))
        for other in list(self.members.values()):
            delay = self.detection + self.rng.uniform(0.0, GOSSIP_DELAY)
            self.after(delay, self._removal_callback(other, name, gone.boot))

    def leave(self, name: str) -> None:
        """Shut a member down gracefully. The other members learn of it within half a second."""
        gone = self._dying[name] = self.members.pop(name)
        self.after(GOSSIP_DELAY, lambda: self._finish_removal(name, gone))
        for other in list(self.members.values()):
            self.after(self.rng.uniform(0.0, JOIN_DELAY), self._removal_callback(other, name, gone.boot))

    def put(self, name: str, key: PackedKey, size: int = 1) -> None:
        """Add a blob to a member's store and advertise it."""
        member = self.members[name]
        member.held[key] = None
        member.engine.put(key, self.now, size=size)
        self._drive(name)

    def withdraw(self, name: str, key: PackedKey) -> None:
        """Remove a key from a member's store and withdraw it."""
        member = self.members[name]
        member.held.pop(key, None)
        member.engine.withdraw(key, self.now)
        self._drive(name)

    def after(self, delay: float, do: Callable[[], None]) -> None:
        """Schedule a callback after `delay` virtual seconds."""
        self._count += 1
        heapq.heappush(self._events, (self.now + delay, self._count, do))

    def run_for(self, seconds: float) -> None:
        """Advance virtual time."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, do = heapq.heappop(self._events)
            do()
        self.now = end

    def holders(self, owner: str, key: PackedKey) -> set[str]:
        """Return the holders of a key that an owner reports to a non-member."""
        return {self._name_of(hashed) for hashed in self.query(owner, key).holders}

    def holders_including_dead(self, owner: str, key: PackedKey) -> set[str]:
        """Like `holders`, but resolve the name hashes of dead members too."""
        engine = self.members[owner].engine
        names = {engine.name_of(hashed) for hashed in self.query(owner, key).holders}
        return {name or "unknown member" for name in names}

    def query(self, owner: str, key: PackedKey) -> KeyResult:
        """Return an owner's response to a lookup from a non-member with the same ring."""
        engine = self.members[owner].engine
        lookup_key = LookupKey(key, view_of(engine.owners(key)))
        body = encode(LookupRequest(0, LookupPurpose.READ, (lookup_key,)))
        reply = engine.receive(body, "non-member", self.now)
        response = decode_untrusted(reply or b"")
        assert isinstance(response, LookupResponse)  # the engine answers every lookup
        return response.answers[0]

    def look_up(self, requester: str, key: PackedKey) -> LookupOutcome:
        """Return the outcome of a lookup with zero latency. Dead members do not respond."""
        engine = self.members[requester].engine
        order = query_order(engine.live_owners(key), requester)
        lookup = HedgedLookup(order, self.now)
        while owners := lookup.owners_to_query(self.now):
            for owner in owners:
                if owner not in self.members:
                    lookup.failed(owner)
                    continue
                _, body = engine.lookup_request(key, LookupPurpose.READ)
                reply = self.members[owner].engine.receive(body, requester, self.now)
                response = decode_untrusted(reply or b"")
                assert isinstance(response, LookupResponse)  # as above
                lookup.answered(owner, response.answers[0])
        lookup.handle_timer(self.now + LOOKUP_TIMEOUT)
        return lookup.outcome[1]

    def names_found(self, requester: str, key: PackedKey) -> set[str]:
        """Return the holders, including dead ones, that the first owner queried by a member reports."""
        engine = self.members[requester].engine
        for owner in query_order(engine.live_owners(key), requester):
            if owner in self.members:
                return self.holders_including_dead(owner, key)
        return set()

    def mark_dead(self, name: str, other: str) -> None:
        """Make one member consider another dead, whether or not it is."""
        self.members[name].engine.member_gone(other, self.now)
        self._drive(name)

    def introduce_all(self) -> None:
        """Tell every member, after a random delay, that all other members are alive."""
        for member in self.members.values():
            for other in self.members.values():
                if other is not member:
                    self._notify_alive(member, other)

    def live_holders(self, key: PackedKey) -> set[str]:
        """Return the live members whose store has a key."""
        return {name for name, member in self.members.items() if key in member.held}

    def _name_of(self, hashed: int) -> str:
        return next((name for name in self.members if name_hash(name) == hashed), "removed member")

    def _finish_removal(self, name: str, gone: SimMember) -> None:
        if self._dying.get(name) is gone:
            del self._dying[name]

    def _join(self, member: SimMember) -> None:
        """Give a member the full member list, as a push-pull would. Recent deaths are not yet known."""
        if not self._is_running(member):
            return
        for about in [*self._dying.values(), *self.members.values()]:
            name = about.engine.name
            if about is not member and name != member.engine.name:
                member.engine.member_alive(name, about.boot, about.zone, self.now)
                if name not in self.members:
                    remove = self._removal_callback(member, name, about.boot)
                    self.after(self.detection + self.rng.uniform(0.0, GOSSIP_DELAY), remove)
        self._drive(member.engine.name)

    def _notify_alive(self, member: SimMember, about: SimMember) -> None:
        def notify() -> None:
            if self.members.get(about.engine.name) is about and self._is_running(member):
                member.engine.member_alive(about.engine.name, about.boot, about.zone, self.now)
                self._drive(member.engine.name)

        self.after(self.rng.uniform(0.0, GOSSIP_DELAY), notify)

    def _removal_callback(self, member: SimMember, name: str, boot: int) -> Callable[[], None]:
        def remove() -> None:
            restarted = self.members.get(name)
            if self._is_running(member) and (restarted is None or restarted.boot == boot):
                member.engine.member_gone(name, self.now)
                self._drive(member.engine.name)

        return remove

    def _is_running(self, member: SimMember) -> bool:
        return self.members.get(member.engine.name) is member

    def _ping(self, name: str, member: SimMember) -> None:
        """Exchange record checksums with one other member, as a ping and its ack would."""
        if not self._is_running(member):
            return
        other = self.rng.choice(self._started)
        if other != name and other in self.members and other in member.engine.members:
            self._send_note(name, other)
            self._send_note(other, name)
        self.after(PING_INTERVAL, lambda: self._ping(name, member))

    def _send_note(self, source: str, target: str) -> None:
        note = self.members[source].notes.get(target)
        if note is not None and self.rng.random() >= self.loss and not self.cut(source, target):
            self.after(self._delay(), lambda: self._receive_note(source, target, note))

    def _receive_note(self, source: str, target: str, note: bytes) -> None:
        if target in self.members:
            self.members[target].engine.receive_note(source, note)
            self._drive(target)

    def _delay(self, *ends: str) -> float:
        slowness = sum(self.slow.get(end, 0.0) for end in ends)
        return self.rng.uniform(0.0005, self._max_delay) + slowness

    def _drive(self, name: str) -> None:
        """Run a member's timers and send its messages, as the real driver does after each event."""
        member = self.members[name]
        engine = member.engine
        change_at = engine.ring_change_at()
        if change_at is not None and change_at <= self.now:
            engine.change_ring(self._ring_after(engine.ring, engine.members), self.now)
        engine.handle_timer(self.now)
        for message in engine.messages_to_send():
            self._send(member, message)
        engine.responses_received()
        member.notes.update(engine.notes_to_set())
        self._wake_at(member)

    def _ring_after(self, before: Ring, members: Mapping[str, str]) -> Ring:
        """Return the ring for these members. Rings are immutable, so members share cached ones."""
        gone = tuple(name for name in before.zones if name not in members)
        changed = tuple(pair for pair in members.items() if before.zones.get(pair[0]) != pair[1])
        step = (before.epoch, gone, changed)
        if step not in self._rings:
            if len(self._rings) >= MAX_RINGS:
                del self._rings[next(iter(self._rings))]
            self._rings[step] = before.changed_to(members)
        return self._rings[step]

    def _wake_at(self, member: SimMember) -> None:
        wanted = (member.engine.next_timer_at(), member.engine.ring_change_at())
        at = min((one for one in wanted if one is not None), default=None)
        if at is None or (member.wake_at is not None and self.now < member.wake_at <= at):
            return
        member.wake_at = at

        def wake() -> None:
            if self._is_running(member) and member.wake_at == at:
                member.wake_at = None
                self._drive(member.engine.name)

        self.after(max(0.0, at - self.now), wake)

    def _send(self, sender: SimMember, message: Outgoing) -> None:
        source, target = sender.engine.name, message.to
        self.packets += 1
        decoded = decode_untrusted(message.body)
        if isinstance(decoded, Advertise):
            self.records_sent += len(decoded.records)
        is_lost = self.cut(source, target) or (not message.by_stream and self.rng.random() < self.loss)
        if not is_lost:
            self.after(self._delay(source, target), lambda: self._arrive(sender, target, message, decoded))
            if self.rng.random() < self.duplication:
                again = self.rng.uniform(0.0, MAX_DUPLICATE_DELAY)
                self.after(again, lambda: self._arrive(sender, target, message, decoded))
        elif message.by_stream:
            self.after(self._delay(), lambda: self._fail(sender, message))

    def _arrive(self, sender: SimMember, target: str, message: Outgoing, decoded: Message | None) -> None:
        if target not in self.members:
            if message.by_stream:
                self._fail(sender, message)
            return
        reply = self.members[target].engine.receive(message.body, sender.engine.name, self.now)
        if isinstance(decoded, Advertise):
            self.delivered(sender.engine.name, target, decoded)
        self._drive(target)
        if reply is not None and (message.by_stream or self.rng.random() >= self.loss):
            delay = self._delay(sender.engine.name, target)
            self.after(delay, lambda: self._receive_response(sender, target, reply))

    def _receive_response(self, sender: SimMember, responder: str, reply: bytes) -> None:
        if self._is_running(sender):
            self.packets += 1
            sender.engine.receive(reply, responder, self.now)
            self._drive(sender.engine.name)

    def _fail(self, sender: SimMember, message: Outgoing) -> None:
        if self._is_running(sender):
            sender.engine.failed(message.to, message.id, self.now)
            self._drive(sender.engine.name)


def summary_of(records: Iterable[Record], boot: int) -> Summary:
    """Compute from scratch the checksum that the directory maintains one change at a time."""
    hashes = [record_hash(record, boot) for record in records if not record.is_withdrawn]
    return Summary(len(hashes), reduce(xor, hashes, 0))
