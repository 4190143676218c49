"""The `doctor` checks for membership: connectivity, dead members, name conflicts, keys and clock skew."""

import math
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from statistics import median, median_high, median_low

from spegel_gossip.membership.gossip.tcp_watch import TcpFailure, TcpFault
from spegel_gossip.net.wire.credentials import Mismatch, RejectedPeers
from spegel_gossip.swim.introspection import MemberDetail, NameConflict
from spegel_gossip.swim.member import MemberState
from spegel_gossip.util.findings import MAX_ABOUT, Check, Finding, Level, format_names

CLOCK_TOLERANCE = 5.0
"""Seconds of clock skew below which there is no warning."""

DEATH_WARNING_INTERVAL = 7200.0
"""Seconds after a member's death for which `doctor` warns about it.

The warning expires because nodes are often removed from a cluster without announcing their departure.
"""

MAX_TCP_FINDINGS = 8
_FAULT_ORDER = (
    TcpFault.NO_CONNECTION,
    TcpFault.NO_RESPONSE,
    TcpFault.LARGE_PACKETS_LOST,
    TcpFault.WRONG_SERVER,
    TcpFault.TLS_BLOCKED,
)

POOR_HEALTH = 3
"""The SWIM local health score above which `doctor` warns. It rises when pings get no timely reply."""

REJECTION_INTERVAL = 600.0
"""Seconds for which `doctor` warns about a peer that was rejected for its cluster key or cluster name."""


def membership_findings(
    own_name: str,
    details: Sequence[MemberDetail],
    failures: Sequence[TcpFailure],
    conflicts: Sequence[NameConflict],
    *,
    own_port: int,
    local_health: int = 0,
) -> Iterator[Finding]:
    others = [detail for detail in details if detail.member.name != own_name]
    live = [detail for detail in others if detail.member.is_live]
    network = [*_tcp_findings(live, failures), *_udp_findings(live, failures)]
    yield from network
    if local_health > POOR_HEALTH and all(finding.level is Level.OK for finding in network):
        yield from _explain_poor_health(live, own_port)
    yield _dead(died(details), live, own_port)
    yield _name_conflicts(own_name, conflicts, live)
    yield _clocks(live)


def rejection_findings(rejected_peers: RejectedPeers) -> Iterator[Finding]:
    """Yield a `doctor` warning for each reason for which peers were recently rejected, or one OK result."""
    recent = rejected_peers.recent(REJECTION_INTERVAL)
    if not recent:
        yield Check.CLUSTER_KEY.ok("no peer was rejected for its cluster key or cluster name")
    for mismatch in Mismatch:
        names = [peer.name for peer in recent if peer.mismatch is mismatch]
        if names:
            # Only a warning, because unauthenticated traffic can trigger it.
            differs = str(mismatch) if len(names) == 1 else mismatch.replace("has", "have", 1)
            yield Check.CLUSTER_KEY.warn(
                f"rejected: {format_names(names)} {differs}",
                f"{mismatch.remedy}, or block other hosts from the peer port",
                cause=f"rejected a peer that {mismatch}",
            )


def _tcp_findings(live: Sequence[MemberDetail], failures: Sequence[TcpFailure]) -> Iterator[Finding]:
    if live and not failures and not any(map(_is_silent, live)):
        yield Check.PEER_TCP.ok(_ok_summary(live, "respond over TCP"))
    udp_silent = {detail.member.name for detail in live if detail.missed_acks}
    by_symptom: dict[str, list[TcpFailure]] = {}
    for failure in sorted(failures, key=lambda failure: (_FAULT_ORDER.index(failure.fault), failure.member)):
        by_symptom.setdefault(failure.symptom, []).append(failure)
    for symptom, failing in islice(by_symptom.items(), MAX_TCP_FINDINGS):
        yield _tcp_failure(failing, symptom, [one.member for one in failing if one.member in udp_silent])


def _tcp_failure(failing: Sequence[TcpFailure], symptom: str, udp_silent: Sequence[str]) -> Finding:
    """The finding never says that UDP works, because a member's last ack may be older than the fault."""
    first = failing[0]
    names = format_names([failure.member for failure in failing])
    protocols = "UDP or TCP" if len(udp_silent) == len(failing) else "TCP"
    if len(failing) == 1:
        summary = f"{names} is unreachable over {protocols} at {first.address}"
    else:
        summary = f"{names} are unreachable over {protocols}"
    remedy = first.remedy(names)
    if udp_silent and not first.is_misaddressed:
        remedy += f"; also allow UDP port {first.address.port} in both directions, because pings get no reply"
    return Check.PEER_TCP.fail(f"{summary}: {symptom}", remedy)


def _is_silent(detail: MemberDetail) -> bool:
    """Return whether a member has missed this node's latest ping, and is suspected."""
    return detail.missed_acks > 0 and detail.member.state is MemberState.SUSPECT


def _explain_poor_health(live: Sequence[MemberDetail], own_port: int) -> Iterator[Finding]:
    """The score falls slowly, so the latest probes say whether its cause remains, and what it is."""
    unanswered = [detail for detail in live if detail.missed_acks]
    if not unanswered:
        return
    ack_ages = [detail.last_ack_age for detail in live if detail.last_ack_age is not None]
    probe_ages = [detail.last_probe_age for detail in unanswered if detail.last_probe_age is not None]
    if min(ack_ages, default=math.inf) > max(probe_ages, default=0):
        yield Check.MEMBERS.warn(
            f"this node's latest probes got no reply, from {format_names(_names(unanswered))}",
            f"check this node's network, and {_open_port(own_port, unanswered[0])}",
            cause="probes of other members get no reply",
        )
    else:
        yield Check.NODE.warn(
            "this node often gets no timely reply to its gossip probes, so it may be overloaded",
            f"give the mirror more CPU (the machine has {os.cpu_count()} cores), or check this node's "
            "network",
        )


def _udp_findings(live: Sequence[MemberDetail], failures: Sequence[TcpFailure]) -> Iterator[Finding]:
    """Members that answer over neither protocol have another finding."""
    tcp_blocked = {failure.member for failure in failures}
    cut_off = {
        one.member.name
        for one in live
        if _is_silent(one) or (one.missed_acks and one.member.name in tcp_blocked)
    }
    if blocked := [one for one in live if one.is_udp_blocked and one.member.name not in cut_off]:
        yield _udp_failure(blocked)
    elif live and not cut_off:
        yield Check.PEER_UDP.ok(_ok_summary(live, "respond over UDP"))


def _udp_failure(blocked: Sequence[MemberDetail]) -> Finding:
    names, address = format_names(_names(blocked)), blocked[0].address
    summary = (
        f"{names} responds over TCP but not UDP at {address}"
        if len(blocked) == 1
        else f"{names} respond over TCP but not UDP"
    )
    return Check.PEER_UDP.fail(
        summary,
        f"allow UDP port {address.port} in both directions between this node and {names}; if the port is "
        "already open, check whether a transfer is saturating the link",
    )


def died(details: Sequence[MemberDetail]) -> list[MemberDetail]:
    """Return the dead members, except those that were replaced by a live member at the same address."""
    in_use = {detail.address for detail in details if detail.member.is_live}
    return [
        detail
        for detail in details
        if detail.member.state is MemberState.DEAD and detail.address not in in_use
    ]


def _open_port(own_port: int, silent: MemberDetail) -> str:
    """A silent member's last known port may be from before an upgrade that has moved all nodes' ports."""
    remedy = f"allow UDP and TCP port {own_port} in both directions between all nodes"
    if silent.address.port == own_port:
        return remedy
    return f"{remedy}, or the peer port of {silent.member.name} if that still differs from this node's"


def _dead(dead: Sequence[MemberDetail], live: Sequence[MemberDetail], own_port: int) -> Finding:
    if not dead:
        return Check.MEMBERS.ok(_ok_summary(live, "are alive"))
    latest = min(dead, key=lambda detail: detail.state_age)
    # Much older failures are unrelated to the latest one.
    related = [detail for detail in dead if detail.state_age - latest.state_age < DEATH_WARNING_INTERVAL]
    if len(related) > 1 and not live:
        # It is more likely that this node is isolated than that all others died.
        return Check.MEMBERS.fail(
            f"no other member responds: {format_names(_names(related))}",
            _open_port(own_port, latest),
            cause="no other member responds",
            age=latest.state_age,
        )
    # With no live peer this node may be the isolated one, so the warning does not expire.
    recent = _names(detail for detail in dead if detail.state_age < DEATH_WARNING_INTERVAL or not live)
    if not recent:
        return Check.MEMBERS.ok(
            f"{_ok_summary(live, 'are alive')}; nodes that stopped responding hours ago: "
            f"{format_names(_names(dead))}"
        )
    opening = f"that UDP and TCP are open to {latest.address}"
    if latest.address.port != own_port:
        opening = _open_port(own_port, latest)
    warning = Check.MEMBERS.warn(
        f"{format_names(recent)} stopped responding",
        f"check that the node is running, and {opening}; ignore this if the node was removed",
        age=latest.state_age,
    )
    return replace(warning, about=tuple(recent[:MAX_ABOUT]))


def _name_conflicts(
    own_name: str, conflicts: Iterable[NameConflict], live: Sequence[MemberDetail]
) -> Finding:
    renamed = {
        address
        for one in live
        if one.member.state is MemberState.ALIVE
        for address in one.member.record.addresses
    }
    addresses = [str(conflict.address) for conflict in conflicts if conflict.address not in renamed]
    if not addresses:
        return Check.NODE_NAME.ok(f"no other node uses the name {own_name}")
    return Check.NODE_NAME.fail(
        f"another node, at {format_names(addresses)}, also uses the name {own_name}",
        "give each node its own --node-name",
        cause="another node uses the same name",
    )


def _clocks(live: Sequence[MemberDetail]) -> Finding:
    offsets = {detail.member.name: detail.clock_offset for detail in live if detail.clock_offset is not None}
    skewed = {name: offset for name, offset in offsets.items() if abs(offset) >= CLOCK_TOLERANCE}
    if not skewed:
        return Check.CLOCK.ok("no clock skew with other nodes was detected")
    # With an interpolated median, the two correct nodes out of three would blame themselves.
    low, high = median_low(offsets.values()), median_high(offsets.values())
    if len(offsets) > 1 and (low >= CLOCK_TOLERANCE or high <= -CLOCK_TOLERANCE):
        # Most other clocks agree with each other, so the local clock is wrong.
        return Check.CLOCK.warn(
            f"the clock of this node is {_offset(-median(offsets.values()))} the other nodes' clocks",
            "synchronise this node's clock with NTP",
            cause="the node's clock differs from the other nodes' clocks",
        )
    name, offset = next(iter(skewed.items()))
    also = "" if len(skewed) == 1 else f" (other nodes with clock skew: {len(skewed) - 1})"
    return Check.CLOCK.warn(
        f"the clock of {name} is {_offset(offset)} this node's{also}",
        f"synchronise the clocks of {format_names(list(skewed))} and this node with NTP",
        cause=f"clock skew with {name}",
    )


def _offset(seconds: float) -> str:
    """Format a clock offset, such as `3 minutes ahead of`."""
    size = abs(seconds)
    for unit, length in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if size >= 2 * length:
            return f"{size / length:.0f} {unit} {'ahead of' if seconds > 0 else 'behind'}"
    return f"{size:.0f} seconds {'ahead of' if seconds > 0 else 'behind'}"


def _names(members: Iterable[MemberDetail]) -> list[str]:
    return sorted(detail.member.name for detail in members)


def _ok_summary(live: Sequence[MemberDetail], predicate: str) -> str:
    return f"all peers {predicate}: {format_names(_names(live))}" if live else "there is no other member"
