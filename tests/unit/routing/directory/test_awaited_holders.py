import pytest

from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.key_owner import YOUNG_INTERVAL, AwaitedHolders
from spegel_gossip.routing.directory.membership import RingHistory

TOKEN = 12345


def ring(*names: str) -> Ring:
    return Ring.of(dict.fromkeys(names, ""))


ALONE = ring("me")


def owner() -> AwaitedHolders:
    awaited = AwaitedHolders("me", RingHistory())
    awaited.ring_changed(ALONE.epoch)
    return awaited


def test_alone_an_owner_is_never_young() -> None:
    assert not AwaitedHolders("me", RingHistory()).is_young(TOKEN, 0.0)


def test_an_owner_is_young_until_all_members_finish_advertising() -> None:
    awaited = owner()
    awaited.member_joined("a", 0.0)
    awaited.member_joined("b", 1.0)
    awaited.member_synced("a", ALONE.epoch)
    assert awaited.is_young(TOKEN, 2.0)
    awaited.member_synced("b", ALONE.epoch)
    assert not awaited.is_young(TOKEN, 2.0)


def test_the_wait_for_a_silent_member_times_out() -> None:
    awaited = owner()
    awaited.member_joined("a", 0.0)
    awaited.member_joined("b", 5.0)
    assert awaited.is_young(TOKEN, YOUNG_INTERVAL + 4.9)
    assert not awaited.is_young(TOKEN, YOUNG_INTERVAL + 5.0)


def test_a_rejoining_member_is_awaited_again() -> None:
    awaited = owner()
    awaited.member_joined("a", 0.0)
    awaited.member_joined("a", 20.0)
    assert awaited.is_young(TOKEN, YOUNG_INTERVAL + 10.0)


@pytest.mark.parametrize("had_it", [True, False])
def test_an_owner_is_young_for_a_newly_assigned_key(had_it: bool) -> None:
    everybody = [f"node-{number}" for number in range(9)]
    before = ring(*everybody)
    owners = before.preference_list(TOKEN)
    me = owners[0] if had_it else next(name for name in everybody if name not in owners)
    rings = RingHistory()
    rings.replaced(before, 0.0)
    awaited = AwaitedHolders(me, rings)
    assert awaited.is_young(TOKEN, YOUNG_INTERVAL - 0.1) is not had_it
    assert not awaited.is_young(TOKEN, YOUNG_INTERVAL)


def test_a_sync_for_another_ring_counts_once_the_rings_match() -> None:
    awaited = owner()
    joined = ring("me", "a")
    awaited.member_joined("a", 0.0)
    awaited.member_synced("a", joined.epoch)
    assert awaited.is_young(TOKEN, 1.0)
    awaited.ring_changed(joined.epoch)
    assert not awaited.is_young(TOKEN, 1.0)


def test_departed_members_are_not_awaited() -> None:
    awaited = owner()
    awaited.member_joined("a", 0.0)
    awaited.member_gone("a")
    assert not awaited.is_young(TOKEN, 1.0)
