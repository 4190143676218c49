import pytest

from spegel_gossip.routing.directory.hedged_lookup import (
    LOOKUP_TIMEOUT,
    HedgedLookup,
    LookupOutcome,
    query_order,
)
from spegel_gossip.routing.directory.messages import KeyResult

OWNERS = ("a", "b", "c")

NOT_FOUND = KeyResult(is_young=False, has_same_view=True)
YOUNG = KeyResult(is_young=True, has_same_view=True)
OTHER_VIEW = KeyResult(is_young=False, has_same_view=False)
FOUND = KeyResult(is_young=True, has_same_view=False, holders=(7,))


def verdict(lookup: HedgedLookup) -> LookupOutcome | None:
    return None if lookup.outcome is None else lookup.outcome[1]


def begun(now: float = 0.0) -> HedgedLookup:
    lookup = HedgedLookup(OWNERS, now)
    assert lookup.owners_to_query(now) == ["a"]
    return lookup


def test_a_hit_from_any_owner_ends_the_lookup() -> None:
    lookup = begun()
    lookup.answered("a", FOUND)
    assert verdict(lookup) is LookupOutcome.FOUND
    assert lookup.owners_to_query(9.0) == []
    assert lookup.hedges == 0


def test_an_authoritative_miss_ends_the_lookup() -> None:
    lookup = begun()
    lookup.answered("a", NOT_FOUND)
    assert verdict(lookup) is LookupOutcome.NOT_FOUND


@pytest.mark.parametrize("doubtful", [YOUNG, OTHER_VIEW])
def test_a_non_authoritative_miss_queries_the_next_owner_at_once(doubtful: KeyResult) -> None:
    lookup = begun()
    lookup.answered("a", doubtful)
    assert verdict(lookup) is None
    assert lookup.owners_to_query(0.001) == ["b"]
    lookup.answered("b", NOT_FOUND)
    assert verdict(lookup) is LookupOutcome.NOT_FOUND


def test_a_unanimous_miss_ends_the_lookup() -> None:
    lookup = begun()
    for owner in OWNERS:
        lookup.answered(owner, YOUNG)
        lookup.owners_to_query(0.001)
    assert verdict(lookup) is LookupOutcome.NOT_FOUND


def test_duplicate_responses_count_once() -> None:
    lookup = begun()
    for _ in range(3):
        lookup.answered("a", YOUNG)
    assert verdict(lookup) is None


def test_slow_owners_are_hedged_then_retried_until_the_timeout() -> None:
    lookup = begun(now=10.0)
    assert lookup.next_timer_at() == pytest.approx(10.025)
    assert lookup.owners_to_query(10.024) == []
    assert lookup.owners_to_query(10.025) == ["b"]
    assert lookup.next_timer_at() == pytest.approx(10.1)
    assert lookup.owners_to_query(10.1) == ["c"]
    assert lookup.next_timer_at() == pytest.approx(10.4)
    lookup.answered("b", YOUNG)
    assert lookup.owners_to_retry(10.39) == []
    assert lookup.owners_to_retry(10.4) == ["a", "c"]
    assert lookup.owners_to_retry(10.5) == []
    assert lookup.next_timer_at() == pytest.approx(10.0 + LOOKUP_TIMEOUT)
    lookup.handle_timer(10.0 + LOOKUP_TIMEOUT)
    # The only response was a non-authoritative miss.
    assert verdict(lookup) is LookupOutcome.UNREACHABLE
    assert lookup.hedges == 2


def test_the_lookup_ends_when_all_remaining_owners_are_unreachable() -> None:
    lookup = begun(now=10.0)
    lookup.owners_to_query(10.1)
    lookup.answered("b", YOUNG)
    lookup.owners_to_query(10.1)
    lookup.failed("a")
    assert verdict(lookup) is None
    lookup.failed("c")
    assert verdict(lookup) is LookupOutcome.UNREACHABLE


def test_a_timeout_is_not_a_miss() -> None:
    lookup = begun()
    lookup.handle_timer(LOOKUP_TIMEOUT)
    assert verdict(lookup) is LookupOutcome.UNREACHABLE


def test_a_lookup_without_owners_ends_as_unreachable() -> None:
    lookup = HedgedLookup((), 0.0)
    assert lookup.owners_to_query(0.0) == []
    lookup.handle_timer(0.0)
    assert verdict(lookup) is LookupOutcome.UNREACHABLE


def test_an_owner_that_cannot_be_reached_is_followed_by_the_next_at_once() -> None:
    lookup = begun()
    lookup.failed("a")
    assert lookup.owners_to_query(0.001) == ["b"]


def test_a_response_from_a_non_owner_is_ignored() -> None:
    lookup = begun()
    lookup.answered("x", FOUND)
    assert verdict(lookup) is None


def test_a_late_timer_queries_all_owners_that_are_due() -> None:
    lookup = HedgedLookup(OWNERS, 0.0)
    assert lookup.owners_to_query(5.0) == ["a", "b", "c"]


def test_an_owner_asks_itself_first() -> None:
    assert query_order(OWNERS, "b") == ("b", "c", "a")
    assert query_order((), "b") == ()


def test_requesters_spread_over_the_owners() -> None:
    first = [query_order(OWNERS, f"asker-{number}")[0] for number in range(300)]
    assert all(first.count(owner) > 60 for owner in OWNERS)
