"""What an operator should know of the membership, and do about it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from statistics import median, median_high, median_low

from spegel_gossip.membership.gossip.tcp_watch import TcpFault, TcpTrouble
from spegel_gossip.net.wire.credentials import Mismatch, Strangers
from spegel_gossip.swim.introspection import MemberDetail, NameConflict
from spegel_gossip.swim.member import MemberState
from spegel_gossip.swim.prober import UDP_BLOCKED_AFTER
from spegel_gossip.util.findings import Check, Finding, some_of

CLOCK_TOLERANCE = 5.0
"""Seconds by which clocks may differ without a word about it."""

DEATH_IS_NEWS = 7200.0
"""Seconds for which a member that died is complained of: nodes that are taken away without a word are
ordinary, and remembered for a day."""

STRANGER_AGE = 600.0
"""Seconds for which somebody who was turned away is spoken of."""


def membership_findings(
    own_name: str,
    details: Sequence[MemberDetail],
    troubles: Sequence[TcpTrouble],
    conflicts: Sequence[NameConflict],
) -> Iterator[Finding]:
    """Yield one finding at least for each thing that was looked at."""
    others = [detail for detail in details if detail.member.name != own_name]
    living = [detail for detail in others if detail.member.is_live]
    if living:
        yield from _over_tcp(living, troubles)
        yield _over_udp(living)
    yield _dead(died(details), living)
    yield _namesakes(own_name, conflicts)
    yield _clocks(living)


def stranger_findings(strangers: Strangers) -> Iterator[Finding]:
    """Yield who was turned away lately, by what they have that differs."""
    recent = strangers.recent(STRANGER_AGE)
    if not recent:
        yield Check.CLUSTER_KEY.ok("nobody was turned away")
    for mismatch in Mismatch:
        names = [stranger.name for stranger in recent if stranger.mismatch is mismatch]
        if names:
            # A warning at most: anybody who reaches the port can say such things.
            differs = str(mismatch) if len(names) == 1 else mismatch.replace("has", "have", 1)
            yield Check.CLUSTER_KEY.warn(
                f"turned away: {some_of(names)} {differs}",
                f"{mismatch.remedy}, or keep others from this one's peer port",
            )


def _over_tcp(living: Sequence[MemberDetail], troubles: Sequence[TcpTrouble]) -> Iterator[Finding]:
    if not troubles:
        yield Check.PEER_TCP.ok(_all_well(living, "answer over TCP"))
    mute = {detail.member.name for detail in living if detail.missed_acks >= UDP_BLOCKED_AFTER}
    for fault in TcpFault:
        failing = [trouble for trouble in troubles if trouble.fault is fault]
        if not failing:
            continue
        first, names = failing[0], some_of([trouble.member for trouble in failing])
        if len(failing) > 1:
            summary = f"{names} answer UDP but not TCP: {fault.value}"
        elif first.member in mute:
            summary = f"{names} is alive and answers neither UDP nor TCP at {first.address}"
        else:
            summary = f"{names} answers UDP but not TCP at {first.address}: {fault.value}"
        yield Check.PEER_TCP.fail(summary, first.remedy(names))


def _over_udp(living: Sequence[MemberDetail]) -> Finding:
    blocked = [detail for detail in living if detail.is_udp_blocked]
    if not blocked:
        return Check.PEER_UDP.ok(_all_well(living, "answer over UDP"))
    names, address = some_of(_names(blocked)), blocked[0].address
    where = f"answers TCP but not UDP at {address}" if len(blocked) == 1 else "answer TCP but not UDP"
    return Check.PEER_UDP.fail(
        f"{names} {where}", f"open UDP {address.port} both ways to {names}, unless a transfer fills the line"
    )


def died(details: Sequence[MemberDetail]) -> list[MemberDetail]:
    """Return who is dead, and not back at the same address under another name."""
    in_use = {one.address for one in details if one.member.is_live}
    return [one for one in details if one.member.state is MemberState.DEAD and one.address not in in_use]


def _dead(dead: Sequence[MemberDetail], living: Sequence[MemberDetail]) -> Finding:
    if not dead:
        return Check.MEMBERS.ok(_all_well(living, "are alive"))
    latest = min(dead, key=lambda detail: detail.state_age)
    # One that was taken away yesterday says nothing of today.
    together = [one for one in dead if one.state_age - latest.state_age < DEATH_IS_NEWS]
    if len(together) > 1 and not living:
        # Rather this node is cut off than that all others died.
        return Check.MEMBERS.fail(
            f"no other member answers any more: {some_of(_names(together))}",
            f"open UDP and TCP {latest.address.port} both ways between this node and the others",
            age=latest.state_age,
        )
    # Without anybody else it may be this node that is cut off, and that does not become ordinary.
    lately = _names(detail for detail in dead if detail.state_age < DEATH_IS_NEWS or not living)
    if not lately:
        return Check.MEMBERS.ok(f"{_all_well(living, 'are alive')}; dead for hours: {some_of(_names(dead))}")
    return Check.MEMBERS.warn(
        f"{some_of(lately)} {'does' if len(lately) == 1 else 'do'} not answer any more",
        f"look whether it runs, and whether UDP and TCP are open to {latest.address}; "
        "if it was taken away for good, do nothing",
        age=latest.state_age,
    )


def _namesakes(own_name: str, conflicts: Iterable[NameConflict]) -> Finding:
    addresses = [str(conflict.address) for conflict in conflicts]
    if not addresses:
        return Check.NODE_NAME.ok(f"no other node bears the name {own_name}")
    return Check.NODE_NAME.fail(
        f"another node, at {some_of(addresses)}, bears the name {own_name} too",
        "give each node its own --node-name",
    )


def _clocks(living: Sequence[MemberDetail]) -> Finding:
    offsets = {one.member.name: one.clock_offset for one in living if one.clock_offset is not None}
    off = {name: offset for name, offset in offsets.items() if abs(offset) >= CLOCK_TOLERANCE}
    if not off:
        return Check.CLOCK.ok("the clocks agree")
    # Both, and not what lies between them: of three nodes, the two that agree would blame themselves.
    low, high = median_low(offsets.values()), median_high(offsets.values())
    if len(offsets) > 1 and (low >= CLOCK_TOLERANCE or high <= -CLOCK_TOLERANCE):
        # Most others agree with each other and not with us.
        return Check.CLOCK.warn(
            f"the clock of this node is {_offset(-median(offsets.values()))} those of the others",
            "set the clock of this node by NTP",
        )
    name, offset = next(iter(off.items()))
    also = "" if len(off) == 1 else f", and {len(off) - 1} more are off"
    return Check.CLOCK.warn(
        f"the clock of {name} is {_offset(offset)} this node's{also}",
        f"set the clocks of {some_of(list(off))} and of this node by NTP",
    )


def _offset(seconds: float) -> str:
    """Return by how much a clock is off, to be followed by that of which it is."""
    size = abs(seconds)
    for unit, length in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if size >= 2 * length:
            return f"{size / length:.0f} {unit} {'ahead of' if seconds > 0 else 'behind'}"
    return f"{size:.0f} seconds {'ahead of' if seconds > 0 else 'behind'}"


def _names(members: Iterable[MemberDetail]) -> list[str]:
    return [detail.member.name for detail in members]


def _all_well(living: Sequence[MemberDetail], what: str) -> str:
    return f"all others {what}: {some_of(_names(living))}" if living else "there is no other member"
