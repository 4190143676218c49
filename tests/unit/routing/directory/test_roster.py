from spegel_gossip.routing.directory.membership import Roster
from spegel_gossip.swim.names import name_hash


def test_a_member_is_new_once_per_boot() -> None:
    roster = Roster("me", 7, "a")
    assert roster.put("peer", 1, "b") == (True, True)
    assert roster.put("peer", 1, "b") == (False, False)
    assert roster.put("peer", 2, "b") == (True, True)
    assert roster.take_restarted() == {"peer": None}
    assert roster.take_restarted() == {}


def test_a_member_in_another_zone_changes_the_ring_only() -> None:
    roster = Roster("me", 7, "a")
    roster.put("peer", 1, "b")
    assert roster.put("peer", 1, "c") == (False, True)
    assert roster.zones == {"me": "a", "peer": "c"}


def test_a_member_that_rejoins_before_the_ring_changes_needs_all_records() -> None:
    roster = Roster("me", 7, "a")
    roster.put("peer", 1, "b")
    roster.take_restarted()
    assert roster.remove("peer")
    assert roster.take_restarted() == {}
    assert roster.name_of(name_hash("peer")) is None
    roster.put("peer", 1, "b")
    assert roster.take_restarted() == {"peer": None}


def test_this_node_is_never_removed() -> None:
    roster = Roster("me", 7, "a")
    assert not roster.remove("me")
    roster.raise_boot(9)
    assert (roster.own_boot, roster.boot_of("me"), roster.boot_of("nobody")) == (9, 9, None)
