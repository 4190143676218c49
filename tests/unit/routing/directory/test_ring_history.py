from spegel_gossip.interfaces.keys import pack_key, token_of
from spegel_gossip.oci.digest import Digest
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.membership import MAX_REMEMBERED_RINGS, REMEMBERED_INTERVAL, RingHistory

KEY = pack_key(Digest.of(b"key"))
TOKEN = token_of(KEY)


def ring(*names: str) -> Ring:
    return Ring.of(dict.fromkeys(names, "z"))


def test_former_owners_come_from_the_ring_of_a_minute_ago() -> None:
    history = RingHistory()
    assert history.owners_a_minute_ago(KEY, 0.0) == ()
    history.replaced(Ring(), 0.0)
    history.replaced(ring("a"), 100.0)
    history.replaced(ring("a", "b", "c"), 130.0)
    assert history.owners_a_minute_ago(KEY, 159.0) == ("a",)
    three = ring("a", "b", "c").preference_list(TOKEN)
    assert history.owners_a_minute_ago(KEY, 100.0 + REMEMBERED_INTERVAL) == three
    assert history.owners_a_minute_ago(KEY, 130.0 + REMEMBERED_INTERVAL) == ()


def test_a_new_member_has_no_former_ring() -> None:
    history = RingHistory()
    history.replaced(Ring(), 100.0)
    history.replaced(ring("me"), 100.5)
    history.replaced(ring("me", "a"), 101.5)
    for later in (0.0, 10.0, 58.0):
        assert history.owners_a_minute_ago(KEY, 102.0 + later) == ()


def test_the_ring_before_a_burst_of_changes_is_kept() -> None:
    history = RingHistory()
    for number in range(MAX_REMEMBERED_RINGS + 2):
        history.replaced(ring(f"n{number}"), 100.0 + 5.0 * number)
    assert history.owners_a_minute_ago(KEY, 155.0) == ("n0",)


def test_short_lived_rings_do_not_evict_a_settled_one() -> None:
    history = RingHistory()
    history.replaced(ring("settled"), 100.0)
    for second in range(1, 3 * MAX_REMEMBERED_RINGS):
        history.replaced(ring(f"n{second}"), 100.0 + second)
    assert history.owners_a_minute_ago(KEY, 159.0) == ("settled",)


def test_only_a_new_owner_has_gained_a_token() -> None:
    history = RingHistory()
    history.replaced(ring("a"), 100.0)
    history.replaced(ring("a", "b"), 110.0)
    assert history.has_gained("b", TOKEN, 99.0)
    assert not history.has_gained("b", TOKEN, 100.0)
    assert not history.has_gained("a", TOKEN, 99.0)


def test_the_latest_rings_of_a_burst_are_kept() -> None:
    history = RingHistory()
    history.replaced(ring("other"), 0.0)
    for second in range(1, MAX_REMEMBERED_RINGS):
        history.replaced(ring("me"), float(second))
    assert history.has_gained("me", TOKEN, -1.0)
    history.replaced(ring("me"), float(MAX_REMEMBERED_RINGS))
    assert not history.has_gained("me", TOKEN, -1.0)


def test_the_latest_ring_is_remembered_however_short_it_was() -> None:
    history = RingHistory()
    for number in range(MAX_REMEMBERED_RINGS):
        history.replaced(ring("me"), 100.0 + 5.0 * number)
    now = 100.0 + 5.0 * MAX_REMEMBERED_RINGS
    history.replaced(ring("other"), now - 4.0)
    assert history.has_gained("me", TOKEN, now - 30.0)
