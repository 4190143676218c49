"""SWIM with Lifeguard as a state machine without I/O.

A single task, the driver, owns the engine:

    engine.start(now); engine.join(seeds, now)
    loop:
        wait for engine.next_timer_at() or a datagram
        engine.receive_datagram(...) or engine.handle_timer(now)
        process engine.datagrams_to_send(), engine.streams_to_open() and engine.events()

A call from another task can queue output or move `next_timer_at` earlier, so the caller must then wake the
driver. This applies to commands such as `join` and `leave`, and to the membership table exchanges.
"""

import random
from collections.abc import Sequence

from spegel_gossip.errors import DecodeError
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claim_codec import check_record
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.courier import Courier
from spegel_gossip.swim.events import MembershipEvent
from spegel_gossip.swim.exchanges import Exchanges, Turns, at_once
from spegel_gossip.swim.gossiper import Gossiper
from spegel_gossip.swim.introspection import MemberDetail, NameConflict, SwimCounters
from spegel_gossip.swim.member import Member, MemberRecord, MemberState
from spegel_gossip.swim.members import Entry
from spegel_gossip.swim.messages import MAX_NOTE_BYTES
from spegel_gossip.swim.outbox import Datagram, Outbox, PushPull, Stream, TcpPing
from spegel_gossip.swim.prober import Prober
from spegel_gossip.swim.receiver import Receiver
from spegel_gossip.swim.relays import Relays
from spegel_gossip.swim.view import View


class Swim:
    """The SWIM membership protocol, as run by one member.

    Events such as `MemberJoined` are emitted only for other members, but `members` and `get` also return the
    local member. The local member's incarnation number starts at `record.boot`.
    """

    def __init__(self, record: MemberRecord, config: SwimConfig, rng: random.Random) -> None:
        """Create a single-member cluster. Call `join` to find other members.

        Raises:
            ConfigError: the record is invalid.
        """
        check_record(record)
        self._config = config
        self._outbox = Outbox()
        self.counters = SwimCounters()
        self._view = View(record, config, rng, self._outbox, self.counters)
        self._courier = Courier(self._view, config, self._outbox, self.counters)
        self._prober = Prober(self._view, self._courier, config, rng, self._outbox, self.counters)
        self._relays = Relays(self._view, self._courier, config, self.counters)
        self._exchanges = Exchanges(self._view, config, rng, self._outbox, self.counters)
        self._receiver = Receiver(
            self._view, self._courier, self._prober, self._relays, self._exchanges, self._outbox
        )
        self._gossiper = Gossiper(self._view, self._courier, config, rng)

    # Commands. Wake the driver after each.

    def start(self, now: float) -> None:
        """Start the periodic failure detection probes and membership table exchanges."""
        self._view.own.since_at = now
        self._prober.start(now)
        self._exchanges.start(now)

    def join(self, addresses: Sequence[Address], now: float, *, is_urgent: bool = False) -> None:
        """Join the cluster through any of these seed addresses.

        Safe to call repeatedly: addresses of live members, including this one, are skipped. While this member
        is alone, failed seeds are retried with a backoff of 1 to 15 s. An urgent join waits neither for that
        backoff nor for seeds that have not responded yet.
        """
        if not self.is_leaving:
            self._exchanges.join(addresses, now, is_urgent=is_urgent)

    def leave(self, now: float) -> None:
        """Announce that the local member is leaving the cluster.

        The caller must keep running timers and sending datagrams until `has_left` is true.
        """
        if self.is_leaving:
            return
        self._prober.stop()
        self._exchanges.stop()
        self._view.leave(now)
        self._gossiper.hurry(now)

    def set_note(self, name: str, note: bytes) -> None:
        """Set the application data that is attached to pings and acks sent to the member `name`.

        An empty `note` clears the data. The call is ignored if the member is unknown, dead or has left. The
        call itself sends nothing and does not affect `next_timer_at`.
        """
        if len(note) > MAX_NOTE_BYTES:
            raise ValueError(
                f"application data for pings and acks must be at most {MAX_NOTE_BYTES} bytes, got {len(note)}"
            )
        entry = self._view.table.get(name)
        if entry is not None and entry.member.is_live:
            entry.note = note

    def set_clock(self, unix_time: float, now: float) -> None:
        """Set the current wall-clock time, which is used to measure clock skew with peers.

        Until the first call, acks carry no timestamp and clock skew is not measured. The call itself sends
        nothing and does not affect `next_timer_at`.
        """
        self._courier.clock_ahead = unix_time - now

    def change_record(self, record: MemberRecord, now: float) -> None:
        """Announce a change to this member's addresses, zone or version.

        Raises:
            ConfigError: the record is invalid.
        """
        check_record(record)
        if record.name != self._view.name:
            raise ValueError(
                f"cannot rename member {self._view.name!r}: only its addresses, zone and version can change"
            )
        self._view.change_record(record, now)
        self._gossiper.schedule(now)

    # Network input.

    def receive_datagram(self, data: bytes, sender: Address, sender_name: str, now: float) -> None:
        """Process a decrypted datagram body from `sender_name`. Acks are sent to `sender`.

        Raises:
            DecodeError: the body is malformed. Messages before the error have been processed.
        """
        self.counters.datagrams_received += 1
        try:
            if sender_name == self._view.name:
                self._receiver.receive_from_namesake(data, now)
            else:
                self._receiver.receive(data, sender, sender_name, now)
        except DecodeError:
            self.counters.datagrams_malformed += 1
            raise
        finally:
            self._gossiper.schedule(now)

    def push_pull_hashes(self, now: float) -> bytes:
        """Return the request body that starts a membership table exchange: hashes of the local table."""
        return self._exchanges.hashes(now)

    def answer_push_pull(self, body: bytes, sender_name: str, now: float) -> bytes:
        """Handle a peer's request in a membership table exchange (push-pull), and return the response body.

        The peer first sends hashes of its table to compare, and then the entries that this member lacks. This
        method handles both requests. It may queue outgoing messages, so wake the sending task afterwards.

        Raises:
            DecodeError: the body is malformed.
        """
        return at_once(self.answer_push_pull_in_turns(body, sender_name), now)

    def answer_push_pull_in_turns(self, body: bytes, sender_name: str) -> Turns[bytes]:
        """Like `answer_push_pull`, but return a generator that does the work in steps of about 1 ms.

        Any step may queue outgoing messages, so the caller must wake the sending task after each one.
        """
        return self._gossip_after(self._exchanges.answer(body, sender_name))

    def push_pull_claims(self, answer: bytes, exchange: PushPull, now: float) -> bytes | None:
        """Merge the peer's response in a membership table exchange, and return the next request body.

        That body holds the entries that the peer lacks. The result is None if the peer is up to date, which
        ends the exchange.

        Raises:
            DecodeError: the response is malformed. Call `push_pull_failed`.
        """
        return at_once(self.push_pull_claims_in_turns(answer, exchange), now)

    def push_pull_claims_in_turns(self, answer: bytes, exchange: PushPull) -> Turns[bytes | None]:
        """Like `push_pull_claims`, but return a generator that does the work in steps of about 1 ms.

        Any step may queue outgoing messages, so the caller must wake the sending task after each one.
        """
        return self._gossip_after(self._exchanges.claims(answer, exchange))

    def push_pull_done(self, exchange: PushPull, now: float) -> None:
        self._exchanges.done(exchange, now)

    def push_pull_failed(self, exchange: PushPull, now: float) -> None:
        self._exchanges.failed(exchange, now)

    def tcp_ping_answered(self, ping: TcpPing, now: float) -> None:
        """Record that a member answered the fallback ping over TCP."""
        self._prober.tcp_answered(ping, now)

    # Timers.

    def next_timer_at(self) -> float | None:
        """Return the time at which to call `handle_timer` next, or None if no timer is pending."""
        times = (
            self._view.next_timer_at(),
            self._prober.next_timer_at(),
            self._relays.next_timer_at(),
            self._exchanges.next_timer_at(),
            self._gossiper.next_timer_at(),
        )
        return min((at for at in times if at is not None), default=None)

    def handle_timer(self, now: float) -> None:
        """Run every timer that is due at or before `now`."""
        due_at = self.next_timer_at()
        if due_at is None or due_at > now:
            return
        if self._config.distrusts_late_wakes and now - due_at >= self._config.probe_interval:
            self._handle_pause(now - due_at)
        self._prober.handle_timer(now)
        self._relays.handle_timer(now)
        self._view.handle_timer(now)
        self._exchanges.handle_timer(now)
        self._gossiper.handle_timer(now)

    # Output.

    def datagrams_to_send(self) -> list[Datagram]:
        """Drain the queue of outgoing datagrams."""
        return self._outbox.take_datagrams()

    def streams_to_open(self) -> list[Stream]:
        """Remove and return the queued TCP requests (table exchanges and pings) for the caller to send."""
        return self._outbox.take_streams()

    def events(self) -> list[MembershipEvent]:
        """Drain the queue of membership events, oldest first."""
        return self._outbox.take_events()

    def take_round_trip(self) -> tuple[str, float] | None:
        """Return the member and the seconds of the latest direct ack, unless they have been taken."""
        taken, self._prober.round_trip = self._prober.round_trip, None
        return taken

    # Queries.

    @property
    def own(self) -> Member:
        """The local member, as announced to the cluster."""
        return self._view.own.member

    @property
    def is_leaving(self) -> bool:
        """Whether `leave` was called."""
        return self._view.own.state is MemberState.LEFT

    @property
    def has_left(self) -> bool:
        """Whether this member has finished announcing that it is leaving the cluster."""
        return self.is_leaving and len(self._view.queue) == 0

    @property
    def has_company(self) -> bool:
        """Whether the local member has found a peer: another member is live, or a seed has responded."""
        return self._view.table.n > 1 or self._exchanges.seeds_reached > 0

    def is_own(self, seed: Address) -> bool:
        """Return whether a seed address is known to belong to this member."""
        return self._exchanges.is_own(seed)

    @property
    def n(self) -> int:
        """Number of ALIVE or SUSPECT members, including this one."""
        return self._view.table.n

    @property
    def local_health(self) -> int:
        """The local member's Lifeguard health score: 0 is healthy, and higher values suggest overload."""
        return self._view.health.score

    @property
    def queue_length(self) -> int:
        """Number of membership updates that are waiting to be gossiped."""
        return len(self._view.queue)

    @property
    def conflicts(self) -> tuple[NameConflict, ...]:
        """Other processes that use this member's name."""
        return self._view.conflicts

    def members(self) -> list[Member]:
        """Return all members, including the local member and members that died or left."""
        return [entry.member for entry in self._view.table]

    def get(self, name: str) -> Member | None:
        entry = self._view.table.get(name)
        return None if entry is None else entry.member

    def is_udp_blocked(self, name: str) -> bool:
        """Return whether a member answers over TCP only."""
        entry = self._view.table.get(name)
        return entry is not None and entry.is_udp_blocked

    def detail(self, name: str, now: float) -> MemberDetail | None:
        """Return diagnostic details of a member, or None if it is unknown."""
        entry = self._view.table.get(name)
        return None if entry is None else self._detail(entry, now)

    def details(self, now: float) -> list[MemberDetail]:
        """Return diagnostic details of every member."""
        return [self._detail(entry, now) for entry in self._view.table]

    def _gossip_after[T](self, turns: Turns[T]) -> Turns[T]:
        """Wrap the generator `turns`, and schedule gossip for any pending updates after each of its steps."""
        next(turns)
        while True:
            now = yield
            try:
                turns.send(now)
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                self._gossiper.schedule(now)

    def _handle_pause(self, seconds: float) -> None:
        """Abandon the current probe and extend all suspicion timeouts after this process was paused.

        Acks and refutations sent during the pause are lost or still in the socket buffer.
        """
        self.counters.late_wakes += 1
        self._view.health.change(1)
        self._view.postpone(seconds)
        self._prober.abandon()

    def _detail(self, entry: Entry, now: float) -> MemberDetail:
        suspicion = self._view.suspicions.get(entry.name)
        accusers = (entry.accuser,) if entry.accuser else ()
        return MemberDetail(
            member=entry.member,
            address=entry.address,
            state_age=now - entry.since_at,
            round_trip_time=entry.round_trip_time,
            last_probe_age=None if entry.last_probe_at is None else now - entry.last_probe_at,
            last_ack_age=None if entry.last_ack_at is None else now - entry.last_ack_at,
            accusers=accusers if suspicion is None else suspicion.accusers,
            suspicion_left=None if suspicion is None else max(0.0, suspicion.ends_at - now),
            is_udp_blocked=entry.is_udp_blocked,
            clock_offset=entry.clock_offset,
            missed_acks=entry.missed_acks,
        )
