from dataclasses import replace

import pytest

from spegel_gossip.membership.gossip.findings import membership_findings
from spegel_gossip.membership.gossip.tcp_watch import TcpFailure, TcpFault
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.introspection import MemberDetail, NameConflict
from spegel_gossip.swim.member import Member, MemberRecord, MemberState
from spegel_gossip.util.findings import Check, Finding, Level

DAY = 86_400.0


def member(name: str, state: MemberState = MemberState.ALIVE) -> MemberDetail:
    address = Address(f"10.0.0.{ord(name[-1])}", 21501)
    return MemberDetail(
        member=Member(MemberRecord(name, 1, (address,)), state, 1),
        address=address,
        state_age=1.0,
        round_trip_time=0.001,
        last_probe_age=1.0,
        last_ack_age=1.0,
        accusers=(),
        suspicion_left=None,
        is_udp_blocked=False,
        clock_offset=0.0,
    )


SELF = replace(member("node-a"), clock_offset=None)
B, C, D = member("node-b"), member("node-c"), member("node-d")


def failure(of: MemberDetail, fault: TcpFault = TcpFault.NO_CONNECTION) -> TcpFailure:
    return TcpFailure(of.member.name, of.address, fault, "timed out")


def problems(
    *others: MemberDetail,
    failures: tuple[TcpFailure, ...] = (),
    conflicts: tuple[NameConflict, ...] = (),
    local_health: int = 0,
) -> list[Finding]:
    found = membership_findings(
        "node-a", [SELF, *others], failures, conflicts, own_port=21501, local_health=local_health
    )
    return [finding for finding in found if finding.level is not Level.OK]


def test_a_healthy_cluster_and_a_single_node_report_no_problems() -> None:
    assert problems() == []
    assert problems(B, C, D) == []
    assert {one.check for one in membership_findings("node-a", [SELF, B], (), (), own_port=21501)} == {
        Check.PEER_TCP, Check.PEER_UDP, Check.MEMBERS, Check.NODE_NAME, Check.CLOCK,
    }  # fmt: skip


def test_a_closed_tcp_port_is_named_with_its_remedy() -> None:
    [finding] = problems(B, C, failures=(failure(C),))
    assert finding.check is Check.PEER_TCP
    assert finding.level is Level.FAIL
    assert finding.summary == "node-c is unreachable over TCP at 10.0.0.99:21501: the connection fails"
    assert finding.remedy == "allow TCP port 21501 from this node to node-c"


def test_members_with_the_same_fault_share_a_finding() -> None:
    many = [member(f"node-{letter}") for letter in "bcdefghijkl"]
    lost = failure(many[0], TcpFault.LARGE_PACKETS_LOST)
    found = problems(*many, failures=(lost, *map(failure, many[1:])))
    assert [finding.summary.count("node-") for finding in found] == [3, 1]
    assert "MTU" in found[1].remedy


def test_a_member_reachable_only_through_relays_fails_both_protocols() -> None:
    [finding] = problems(replace(B, missed_acks=3), C, failures=(failure(B),))
    assert "over UDP or TCP" in finding.summary


def silent(name: str) -> MemberDetail:
    return replace(member(name, MemberState.SUSPECT), missed_acks=1, last_probe_age=5.0, last_ack_age=20.0)


@pytest.mark.parametrize("failures", [(), (failure(B),), (failure(B), failure(C))])
@pytest.mark.parametrize("was_udp_blocked", [False, True])
def test_a_fresh_block_of_both_protocols_names_both_and_not_the_cpu(failures, was_udp_blocked) -> None:
    probed = [replace(silent(name), is_udp_blocked=was_udp_blocked) for name in ("node-b", "node-c")]
    not_probed_since = replace(D, last_probe_age=30.0, last_ack_age=30.0)

    found = list(
        membership_findings(
            "node-a", [SELF, *probed, not_probed_since], failures, (), own_port=21501, local_health=8
        )
    )

    [remedy] = [one.remedy for one in found if one.remedy]
    assert "UDP" in remedy
    assert "TCP port 21501" in remedy
    assert [one.summary for one in found if "respond over" in one.summary] == []


def test_poor_health_points_to_the_cpu_only_while_some_probes_fail_and_others_succeed() -> None:
    [finding] = problems(silent("node-b"), C, local_health=8)
    assert "more CPU" in finding.remedy
    assert problems(B, C, local_health=8) == []


def test_blocked_udp_is_distinguished_from_blocked_tcp() -> None:
    [finding] = problems(replace(B, is_udp_blocked=True, missed_acks=5), C)
    assert finding.check is Check.PEER_UDP
    assert "UDP port 21501" in finding.remedy


def test_a_dead_member_is_distinguished_from_local_isolation() -> None:
    dead = [replace(one, member=member(one.member.name, MemberState.DEAD).member) for one in (B, D)]
    [finding] = problems(*dead, C)
    assert (finding.check, finding.level, finding.age) == (Check.MEMBERS, Level.WARN, 1.0)
    [finding] = problems(*dead)
    assert (finding.check, finding.level) == (Check.MEMBERS, Level.FAIL)
    assert "allow UDP and TCP port 21501" in finding.remedy


def test_the_warning_about_a_dead_member_expires_after_two_hours() -> None:
    gone, recent = (replace(one, member=member(one.member.name, MemberState.DEAD).member) for one in (B, D))
    gone = replace(gone, state_age=DAY / 2)
    assert problems(gone, C) == []
    [said] = [
        one
        for one in membership_findings("node-a", [SELF, gone, C], (), (), own_port=21501)
        if one.check is Check.MEMBERS
    ]
    assert said.summary.endswith("stopped responding hours ago: node-b")
    [finding] = problems(gone, recent, C)
    assert finding.summary == "node-d stopped responding"


def test_the_warning_about_the_only_other_member_does_not_expire() -> None:
    gone = replace(B, member=member("node-b", MemberState.DEAD).member, state_age=DAY / 2)
    [finding] = problems(gone)
    assert finding.summary == "node-b stopped responding"


def test_a_node_that_is_back_under_another_name_has_not_died() -> None:
    dead = replace(B, member=member("node-b", MemberState.DEAD).member)

    assert problems(dead, replace(C, address=B.address)) == []


def test_two_deaths_a_day_apart_are_not_reported_as_isolation() -> None:
    gone, rebooting = (
        replace(one, member=member(one.member.name, MemberState.DEAD).member) for one in (B, D)
    )
    [finding] = problems(replace(gone, state_age=DAY / 2), rebooting)
    assert finding.level is Level.WARN
    # The finding lasts for as long as the node is isolated.
    [finding] = problems(replace(gone, state_age=DAY / 2), replace(rebooting, state_age=DAY / 2 + 60))
    assert finding.level is Level.FAIL


def test_a_name_conflict_reports_the_other_address() -> None:
    [finding] = problems(B, conflicts=(NameConflict(Address("10.0.0.9", 21501), 7),))
    assert finding.check is Check.NODE_NAME
    assert "10.0.0.9:21501" in finding.summary


@pytest.mark.parametrize(
    ("offsets", "whose"),
    [
        ((DAY, 0.1, -0.2), "the clock of node-b is 24 hours ahead of this node's"),
        ((-2 * DAY, -2 * DAY - 1, 0.0), "the clock of this node is 2 days ahead of the other nodes' clocks"),
        ((-40.0,), "the clock of node-b is 40 seconds behind this node's"),
        ((0.1, 100.0), "the clock of node-c is 100 seconds ahead of this node's"),
        ((1.0, 1.0), None),
    ],
)
def test_clock_skew_is_attributed_to_the_outlier(offsets: tuple[float, ...], whose: str | None) -> None:
    others = [replace(one, clock_offset=offset) for one, offset in zip((B, C, D), offsets, strict=False)]
    assert [finding.summary for finding in problems(*others)] == ([] if whose is None else [whose])


def test_a_name_conflict_ends_when_the_other_node_has_joined_under_a_new_name() -> None:
    assert problems(B, conflicts=(NameConflict(B.address, 7),)) == []


@pytest.mark.parametrize("others", [[B], [B, C]], ids=["one", "all"])
def test_the_port_of_a_member_that_died_before_the_port_moved_is_not_to_be_opened(others) -> None:
    dead = [member(one.member.name, MemberState.DEAD) for one in others]

    (finding,) = problems(*(replace(one, address=Address(one.address.host, 29501)) for one in dead))

    assert "port 21501" in finding.remedy
    assert "29501" not in finding.remedy
