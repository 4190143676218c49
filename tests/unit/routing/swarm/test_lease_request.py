from __future__ import annotations

from itertools import count

from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL
from spegel_gossip.routing.swarm.lease_request import MAX_UNANSWERED, RESEND_INTERVAL, LeaseRequest
from spegel_gossip.routing.swarm.messages import FetchNeed, FetchResponse, Verdict

KEY = pack_key(Digest.of(b"a blob"))
OWNERS = ["first", "second", "third"]


def question(
    *, former: str | None = None, is_lease_only: bool = False, silent: dict[str, float] | None = None
) -> LeaseRequest:
    need = FetchNeed(0, 100, stalled=(7,), is_lease_only=is_lease_only)
    known = {} if silent is None else silent
    return LeaseRequest(KEY, need, OWNERS, former=former, silent_until=known, ids=count(1), now=0.0)


def send(asking: LeaseRequest, now: float = 0.0) -> tuple[str, bool]:
    """Send the request that is due, and return its recipient and its `must_decide` flag."""
    assert asking.must_send(now)
    return asking.owner, asking.message(0).must_decide


def answer(asking: LeaseRequest, verdict: Verdict) -> None:
    assert asking.handle_response(asking.owner, FetchResponse(asking.id, verdict))


def test_a_request_is_resent_until_its_owner_times_out() -> None:
    silent: dict[str, float] = {}
    asking = question(silent=silent)
    now, ids = 0.0, set()
    for _ in range(MAX_UNANSWERED):
        assert send(asking, now) == ("first", False)
        assert not asking.must_send(now)
        ids.add(asking.id)
        now += RESEND_INTERVAL
    assert len(ids) == 1
    assert send(asking, now) == ("second", True)
    assert asking.id not in ids
    assert send(question(silent=silent), now) == ("second", True), "the next request does not wait for it"


def test_stalled_sources_are_cleared_after_an_owner_times_out() -> None:
    asking = question()
    send(asking)
    assert asking.message(0).need.stalled == (7,)
    now = 0.0
    while asking.owner == "first":
        now += RESEND_INTERVAL
        assert asking.must_send(now)
    assert asking.message(0).need.stalled == ()


def test_a_waiting_request_is_resent_less_often_and_keeps_its_owner() -> None:
    asking = question()
    send(asking)
    for turn in range(3 * MAX_UNANSWERED):
        answer(asking, Verdict.WAIT)
        assert asking.is_waiting
        assert send(asking, RESEND_INTERVAL + turn * REPORT_INTERVAL) == ("first", False)
    answer(asking, Verdict.LEASE)
    assert asking.is_over


def test_wait_is_final_for_a_lease_only_request() -> None:
    asking = question(is_lease_only=True)
    send(asking)
    answer(asking, Verdict.WAIT)
    assert asking.is_over
    assert not asking.is_waiting


def test_the_first_owner_decides_if_all_are_young() -> None:
    asking = question()
    for owner in OWNERS:
        assert send(asking) == (owner, False)
        answer(asking, Verdict.YOUNG)
    assert send(asking) == ("first", True)
    answer(asking, Verdict.LEASE)
    assert asking.is_over


def test_a_timeout_after_a_ring_change_does_not_force_a_young_owner_to_decide() -> None:
    asking = question(former="first", silent={"first": 9.0})
    assert send(asking) == ("second", False)
    answer(asking, Verdict.YOUNG)
    assert send(asking) == ("third", False)
    answer(asking, Verdict.YOUNG)
    assert send(asking) == ("first", False)
    for turn in range(1, MAX_UNANSWERED):
        assert send(asking, turn * RESEND_INTERVAL) == ("first", False)
    assert send(asking, MAX_UNANSWERED * RESEND_INTERVAL) == ("second", True)


def test_after_a_young_owner_the_former_one_decides() -> None:
    asking = question(former="third")
    send(asking)
    answer(asking, Verdict.YOUNG)
    assert send(asking) == ("third", True)


def test_without_an_owner_left_there_is_no_answer() -> None:
    asking = question()
    send(asking)
    for owner in OWNERS:
        asking.gone(owner)
    assert asking.is_over
    assert asking.response is None


def test_only_the_owner_that_is_asked_now_can_answer() -> None:
    asking = question()
    send(asking)
    assert not asking.handle_response("second", FetchResponse(asking.id, Verdict.LEASE))
    assert not asking.handle_response("first", FetchResponse(asking.id + 1, Verdict.LEASE))
    assert not asking.is_over
