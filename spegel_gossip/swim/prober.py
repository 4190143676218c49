"""Detects failed members.

Each probe round pings one member. If no ack arrives, other members are asked to ping it (ping-req). If that
fails too, the member becomes a suspect.
"""

import random
from dataclasses import dataclass

from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.courier import Courier
from spegel_gossip.swim.events import ClockDiffers, UdpBlocked
from spegel_gossip.swim.introspection import SwimCounters
from spegel_gossip.swim.member import MemberState
from spegel_gossip.swim.members import Entry
from spegel_gossip.swim.messages import PingReq
from spegel_gossip.swim.outbox import Outbox, TcpPing
from spegel_gossip.swim.view import View

RECENT_EX_MEMBERS = 16
"""How many of the most recently failed members get priority when dead members are pinged.

Dead members are pinged in case they were only cut off by a network partition. Half of the pings go to this
group, so that the cluster recovers quickly from a recent partition.
"""

EX_MEMBER_JITTER = 0.1

CLOCK_STEP = 5.0
"""Seconds by which a peer's clock offset must change before a `ClockDiffers` event is emitted.

This is well below the 30 s of clock skew that signed requests tolerate.
"""

UDP_BLOCKED_AFTER = 3
"""Consecutive missed UDP acks, while TCP works, after which UDP is considered blocked."""


@dataclass(slots=True)
class _Probe:
    """The probe in progress. Only one runs at a time."""

    target: str
    seq: int
    sent_at: float
    indirect_at: float | None
    """The time at which to ask other members to ping the target. None once asked, or after an ack."""

    relays: int = 0
    nacks: int = 0
    is_answered: bool = False


class Prober:
    """Probes one live member per round, and occasionally a dead one."""

    def __init__(
        self, view: View, courier: Courier, config: SwimConfig, rng: random.Random, outbox: Outbox,
        counters: SwimCounters,
    ) -> None:  # fmt: skip
        self._view = view
        self._courier = courier
        self._config = config
        self._rng = rng
        self._outbox = outbox
        self._counters = counters
        self._probe: _Probe | None = None
        self._round_at: float | None = None
        self._ex_member_at: float | None = None
        self._ex_member_turn = 0
        self._ex_member_cursor = ""
        self.round_trip: tuple[str, float] | None = None
        """The member and the seconds of the latest direct ack."""

    def start(self, now: float) -> None:
        """Start probing after a random delay, so that members do not all probe at the same moment."""
        self._round_at = now + self._rng.random() * self._config.probe_interval
        self._schedule_ex_member(now)

    def stop(self) -> None:
        self._probe = self._round_at = self._ex_member_at = None

    def abandon(self) -> None:
        """Discard the current probe, because this process was paused while it ran."""
        self._probe = None

    def next_timer_at(self) -> float | None:
        times = [self._round_at, self._ex_member_at]
        if self._probe is not None:
            times.append(self._probe.indirect_at)
        return min((at for at in times if at is not None), default=None)

    def handle_timer(self, now: float) -> None:
        if not self._probe_indirectly_when_due(now) and self._round_at is not None and self._round_at <= now:
            if self._probe is not None and not self._probe.is_answered:
                self._suspect(self._probe, now)
            self._begin_round(now)
        if self._ex_member_at is not None and self._ex_member_at <= now:
            self._probe_ex_member(now)

    def acked(self, seq: int, sender_name: str, time_ms: int, now: float) -> None:
        """Mark the current probe as successful if the ack's `seq` matches it.

        A direct ack also updates the target's round-trip time and clock offset. `time_ms` is the sender's
        Unix time in milliseconds, or 0 if unknown.
        """
        probe = self._probe
        if probe is None or probe.seq != seq:
            return
        is_direct = sender_name == probe.target
        if is_direct and (entry := self._view.table.get(sender_name)) is not None:
            entry.acked_directly(now - probe.sent_at)
            self.round_trip = sender_name, now - probe.sent_at
            if time_ms and self._courier.clock_ahead is not None:
                # Assume that the peer read its clock halfway through the round trip.
                half_way_at = (probe.sent_at + now) / 2 + self._courier.clock_ahead
                self._compare_clocks(entry, time_ms / 1000 - half_way_at)
        if self._succeeded(probe, now):
            if is_direct:
                self._counters.probes_acked += 1
            else:
                self._counters.probes_acked_by_relay += 1

    def _compare_clocks(self, entry: Entry, offset: float) -> None:
        entry.clock_offset = offset
        # Compare with the last reported offset, so that slow drift is reported too.
        if abs(offset - entry.clock_told) >= CLOCK_STEP:
            entry.clock_told = offset
            self._outbox.tell(ClockDiffers(entry.member, offset))

    def nacked(self, seq: int) -> None:
        """Count a nack for the current probe: another member pinged the target for us and got no ack."""
        if self._probe is not None and self._probe.seq == seq:
            self._probe.nacks += 1

    def tcp_answered(self, ping: TcpPing, now: float) -> None:
        """Count a successful TCP ping as an ack, and report UDP as blocked if UDP pings keep failing."""
        self._counters.tcp_pings_answered += 1
        entry = self._view.table.get(ping.peer)
        if entry is not None and entry.missed_acks >= UDP_BLOCKED_AFTER and not entry.is_udp_blocked:
            entry.is_udp_blocked = True
            self._outbox.tell(UdpBlocked(entry.member))
        if self._probe is not None and self._probe.seq == ping.seq and self._succeeded(self._probe, now):
            self._counters.probes_acked_by_tcp += 1

    def _succeeded(self, probe: _Probe, now: float) -> bool:
        """Mark a probe as answered, and return whether this is its first answer."""
        if probe.is_answered:
            return False
        probe.is_answered, probe.indirect_at = True, None
        self._view.health.change(-1)
        entry = self._view.table.get(probe.target)
        if entry is not None:
            entry.last_ack_at = now
        return True

    def _begin_round(self, now: float) -> None:
        # The local health score lengthens the round but not the direct timeout. If a datagram is lost, an
        # early indirect probe helps and a longer wait does not. See deviation 6 in the package docstring.
        self._round_at = now + self._config.probe_interval * self._view.health.multiplier
        self._probe = None
        target = self._view.probe_order.next_member()
        if target is None:
            return
        self._counters.probes += 1
        entry = self._view.table[target]
        entry.last_probe_at = now
        seq = self._courier.ping(target, to=entry.address, now=now)
        self._probe = _Probe(target, seq, now, now + self._config.probe_timeout)

    def _probe_indirectly_when_due(self, now: float) -> bool:
        """Ask other members to ping the target if its ack is overdue. Return whether they were asked.

        If this call comes late, the probe's deadline is extended by the delay. This process was probably
        paused, and the target's ack may be waiting in the socket buffer.
        """
        probe = self._probe
        if probe is None or probe.indirect_at is None or self._round_at is None:
            return False
        if now < probe.indirect_at or self._round_at <= probe.indirect_at:
            return False  # not due yet, or disabled by the configuration
        if self._config.distrusts_late_wakes:
            self._round_at += now - probe.indirect_at
        elif self._round_at <= now:
            return False
        self._probe_indirectly(probe, now)
        return True

    def _probe_indirectly(self, probe: _Probe, now: float) -> None:
        probe.indirect_at = None
        target = self._view.table.get(probe.target)
        if target is None or not target.member.is_live:
            return
        addresses = target.member.record.addresses
        relays = self._view.table.sample(
            self._config.indirect_probes,
            self._rng,
            excluding=lambda entry: entry.name == probe.target or entry.state is not MemberState.ALIVE,
        )
        request = PingReq(probe.seq, probe.target, addresses)
        for relay in relays:
            self._courier.send(request, to=relay.address, target=relay.name, now=now)
        probe.relays = len(relays)
        self._counters.indirect_probes += len(relays)
        self._counters.tcp_pings += 1
        self._outbox.open(TcpPing(probe.target, addresses, probe.seq))
        target.missed_acks += 1
        self._view.table.try_next_address(target)

    def _suspect(self, probe: _Probe, now: float) -> None:
        missed = max(0, probe.relays - probe.nacks)
        self._counters.probes_failed += 1
        self._counters.missed_nacks += missed
        # A nack proves that our network works and the fault is the target's. Without relays there is no such
        # proof.
        self._view.health.change(missed if probe.relays else 1)
        self._view.suspect(probe.target, now)

    def _schedule_ex_member(self, now: float) -> None:
        jitter = 1.0 + EX_MEMBER_JITTER * (2.0 * self._rng.random() - 1.0)
        self._ex_member_at = now + self._config.ex_member_probe_interval * jitter

    def _probe_ex_member(self, now: float) -> None:
        """Ping a member that was declared dead, so that it rejoins if it was only cut off by a partition."""
        self._schedule_ex_member(now)
        entry = self._pick_ex_member()
        if entry is None:
            return
        self._counters.ex_member_probes += 1
        entry.last_probe_at = now
        self._view.table.try_next_address(entry)
        self._courier.ping(entry.name, to=entry.address, now=now)

    def _pick_ex_member(self) -> Entry | None:
        """Choose a dead member to ping, alternating between recent deaths and older deaths."""
        dead = [entry for entry in self._view.table.ex_members if entry.state is MemberState.DEAD]
        if not dead:
            return None
        dead.sort(key=lambda entry: (-entry.since_at, entry.name))
        recent, rest = dead[:RECENT_EX_MEMBERS], dead[RECENT_EX_MEMBERS:]
        self._ex_member_turn += 1
        if not rest or self._ex_member_turn % 2:
            return self._rng.choice(recent)
        rest.sort(key=lambda entry: entry.name)
        entry = next((candidate for candidate in rest if candidate.name > self._ex_member_cursor), rest[0])
        self._ex_member_cursor = entry.name
        return entry
