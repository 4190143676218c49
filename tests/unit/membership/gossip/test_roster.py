import pytest

from spegel_gossip.membership.gossip.roster import DiscoveryRoster
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member import Member, MemberRecord, MemberState

ALIVE, DEAD = MemberState.ALIVE, MemberState.DEAD
OWN, OTHER = Address("10.0.0.1", 1), Address("10.0.0.2", 1)
LISTED, UNLISTED = [OWN, OTHER], [OWN]


def member(state):
    return Member(MemberRecord("other", 1, (OTHER,)), state, 0)


@pytest.mark.parametrize(
    ("lookups", "is_removed"),
    [
        pytest.param([(ALIVE, LISTED), (DEAD, UNLISTED), (DEAD, UNLISTED)], True, id="scaled down"),
        pytest.param([(ALIVE, LISTED), (ALIVE, UNLISTED)], True, id="deleted before it stopped"),
        pytest.param([(DEAD, UNLISTED)], True, id="came and went between lookups"),
        pytest.param([(ALIVE, UNLISTED), (ALIVE, LISTED), (DEAD, UNLISTED)], True, id="listed late"),
        pytest.param([(ALIVE, LISTED), (DEAD, LISTED)], False, id="partitioned"),
        pytest.param([(ALIVE, LISTED), (DEAD, UNLISTED), (DEAD, LISTED)], False, id="listed again"),
        pytest.param([(ALIVE, LISTED), (DEAD, [])], False, id="empty answer"),
        pytest.param([(ALIVE, UNLISTED), (DEAD, UNLISTED)], False, id="not a pod"),
        pytest.param([], False, id="no discovery"),
    ],
)
def test_a_dead_member_is_removed_only_if_discovery_has_dropped_it(lookups, is_removed):
    roster = DiscoveryRoster()
    for state, listed in lookups:
        roster.update(listed, [member(state)])

    assert roster.is_removed(member(DEAD)) == is_removed
    assert not roster.is_removed(member(ALIVE))
