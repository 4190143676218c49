from spegel_gossip.oci.digest import Digest
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.keys import pack_key, token_of
from spegel_gossip.routing.directory.membership import MAX_REMEMBERED_RINGS, REMEMBERED_INTERVAL, RingHistory

KEY = pack_key(Digest.of(b"key"))
TOKEN = token_of(KEY)


def ring(*names: str) -> Ring:
    return Ring.of(dict.fromkeys(names, "z"))


def test_the_ring_of_a_minute_ago_says_who_decided() -> None:
    history = RingHistory()
    assert history.owners_a_minute_ago(KEY, 0.0) == ()
    history.replaced(Ring(), 0.0)
    history.replaced(ring("a"), 100.0)
    history.replaced(ring("a", "b", "c"), 130.0)
    assert history.owners_a_minute_ago(KEY, 159.0) == ("a",)
    three = ring("a", "b", "c").preference_list(TOKEN)
    assert history.owners_a_minute_ago(KEY, 100.0 + REMEMBERED_INTERVAL) == three
    assert history.owners_a_minute_ago(KEY, 130.0 + REMEMBERED_INTERVAL) == ()


def test_who_came_less_than_a_minute_ago_knows_no_former_ring() -> None:
    history = RingHistory()
    history.replaced(Ring(), 100.0)
    history.replaced(ring("me"), 100.5)
    history.replaced(ring("me", "a"), 101.5)
    for later in (0.0, 10.0, 58.0):
        assert history.owners_a_minute_ago(KEY, 102.0 + later) == ()


def test_of_many_changes_the_ring_before_them_is_remembered() -> None:
    history = RingHistory()
    for number in range(MAX_REMEMBERED_RINGS + 2):
        history.replaced(ring(f"n{number}"), 100.0 + 5.0 * number)
    assert history.owners_a_minute_ago(KEY, 155.0) == ("n0",)


def test_passing_rings_push_out_no_settled_one() -> None:
    history = RingHistory()
    history.replaced(ring("settled"), 100.0)
    for second in range(1, 3 * MAX_REMEMBERED_RINGS):
        history.replaced(ring(f"n{second}"), 100.0 + second)
    assert history.owners_a_minute_ago(KEY, 159.0) == ("settled",)


def test_a_token_is_gained_by_who_did_not_own_it_before() -> None:
    history = RingHistory()
    history.replaced(ring("a"), 100.0)
    history.replaced(ring("a", "b"), 110.0)
    assert history.has_gained("b", TOKEN, 99.0)
    assert not history.has_gained("b", TOKEN, 100.0)
    assert not history.has_gained("a", TOKEN, 99.0)


def test_in_a_storm_of_changes_the_latest_count() -> None:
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
