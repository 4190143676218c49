"""Membership counters and per-member details for the CLI, the status page and metrics."""

from dataclasses import dataclass

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member import Member


@dataclass(slots=True)
class SwimCounters:
    """Counts the membership protocol's messages and events since startup."""

    datagrams_sent: int = 0
    datagram_bytes_sent: int = 0
    datagrams_received: int = 0
    datagrams_malformed: int = 0
    claims_sent: int = 0
    claims_accepted: int = 0
    probes: int = 0
    probes_acked: int = 0
    """Probes that the target acked directly over UDP."""
    probes_acked_by_relay: int = 0
    probes_acked_by_tcp: int = 0
    probes_failed: int = 0
    indirect_probes: int = 0
    relayed_pings: int = 0
    relays_refused: int = 0
    missed_nacks: int = 0
    tcp_pings: int = 0
    tcp_pings_answered: int = 0
    ex_member_probes: int = 0
    suspicions: int = 0
    confirmations: int = 0
    refutations: int = 0
    """Number of times that the local member corrected a false report about itself, such as a suspicion."""
    deaths_declared: int = 0
    """Number of members that the local member declared dead after their suspicion timed out."""
    name_conflicts: int = 0
    members_refused: int = 0
    """Number of new members that were rejected because the member list had reached its size limit."""
    push_pulls: int = 0
    push_pulls_failed: int = 0
    push_pulls_answered: int = 0
    late_wakes: int = 0
    """Number of times that this process was paused for a probe interval or longer."""


@dataclass(frozen=True, slots=True)
class MemberDetail:
    """A diagnostic snapshot of one member. Fields that end in `_age` hold the seconds since that event."""

    member: Member
    address: Address
    """The address currently used to reach the member."""

    state_age: float
    round_trip_time: float | None
    """The smoothed round-trip time in seconds, or None before the first ack."""

    last_probe_age: float | None
    last_ack_age: float | None
    accusers: tuple[str, ...]
    """The members that suspect this member, earliest first, or the member that declared it dead."""

    suspicion_left: float | None
    """Seconds until the member is declared dead, or None if it is not suspected."""

    is_udp_blocked: bool
    """Whether the member answers over TCP only."""

    clock_offset: float | None
    """Seconds that the member's clock is ahead of the local clock, or None if not measured yet."""

    missed_acks: int = 0
    """Number of consecutive pings without a direct ack, even if an indirect or TCP probe succeeded."""


@dataclass(frozen=True, slots=True)
class NameConflict:
    """Another process that uses the local member's name."""

    address: Address
    boot: int
