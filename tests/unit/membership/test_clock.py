from dataclasses import replace

import pytest

from fakes.swim_values import make_detail, make_record
from spegel_gossip.membership.clock import ClusterClock
from spegel_gossip.swim.member import Member, MemberState


def reading(own, others):
    """Return the cluster's time on a node, given the members' wall clocks. None is an unmeasured member."""
    member = make_detail(Member(make_record("n"), MemberState.ALIVE, 1))
    offsets = [None, *(None if other is None else other - own for other in others)]
    return ClusterClock(lambda: own, lambda: [replace(member, clock_offset=one) for one in offsets]).now()


@pytest.mark.parametrize(
    ("clocks", "expected"),
    [([7], 7), ([0, 120], 0), ([0, 0, 120], 0), ([0, 0, -3_600], 0), ([-60, 0, 30, 120], 0)],
)
async def test_all_nodes_read_the_same_time(clocks, expected):
    readings = {reading(own, clocks[:at] + clocks[at + 1 :]) for at, own in enumerate(clocks)}

    assert readings == {expected}


async def test_one_measured_member_does_not_decide_but_three_do():
    assert reading(0, [-3_600, None, None]) == 0
    assert reading(120, [0, 0, 0, *[None] * 100]) == 0


async def test_dead_members_have_no_vote():
    alive, dead = (
        make_detail(Member(make_record("n"), state, 1)) for state in (MemberState.ALIVE, MemberState.DEAD)
    )
    members = [replace(alive, clock_offset=None), *[replace(dead, clock_offset=-3_600)] * 4]
    assert ClusterClock(lambda: 0, lambda: members).now() == 0
