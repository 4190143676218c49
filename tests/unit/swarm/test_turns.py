import pytest

from spegel_gossip.swarm.messages import SILENCE_TIMEOUT, Measurement, PullReport, Sample
from spegel_gossip.swarm.turns import CATCH_UP_INTERVAL, Turns


def report(turns, member, now, **fields):
    return turns.receive(member, PullReport(1, "registry", "app", **fields), (), now)


def granted(turns, now, members="bcdef"):
    return "".join(member for member in members if report(turns, member, now, trial_size=1).is_granted)


@pytest.fixture
def turns():
    turns = Turns()
    assert granted(turns, 0.0, "abc") == "a"
    return turns


def test_a_grant_is_repeated_until_its_trial_starts(turns):
    assert granted(turns, 0.5, "ba") == "a"


def test_a_turn_lasts_until_its_node_falls_silent(turns):
    for now in range(61):
        report(turns, "a", now, trials=1, is_trying=True)
        assert granted(turns, now) == ""
    assert granted(turns, 60 + SILENCE_TIMEOUT) == "b"


def test_a_turn_that_is_not_used_passes_on_at_once(turns):
    report(turns, "a", 0.1)
    assert granted(turns, 0.1) == "b"


@pytest.mark.parametrize(("has_won", "members"), [(False, "b"), (True, "bc")])
def test_a_verdict_frees_turns_after_the_others_have_had_time_to_catch_up(turns, has_won, members):
    for _ in range(2):
        report(turns, "a", 0.1, trials=1, has_won=has_won)
    assert (granted(turns, 0.2), granted(turns, 0.1 + CATCH_UP_INTERVAL)) == ("", members)


def test_a_lost_trial_needs_a_recent_second_opinion(turns):
    assert report(turns, "a", 1.0, trials=1, spent=1, lost=1, sample=Sample(10, 5)).sample is None
    assert report(turns, "b", 1.0, sample=Sample(90, 1, age_ms=2_000)).sample is None
    assert report(turns, "c", 1.0, sample=Sample(20, 7)).sample == Sample(20, 5)


def test_a_response_names_the_request_that_it_answers(turns):
    assert report(turns, "a", 0.1, trial_size=1, request=2).request == 2


@pytest.mark.parametrize(("capacity", "is_confirmed"), [(90, True), (30, False), (0, False)])
def test_a_trial_without_a_byte_confirms_only_a_node_that_has_been_fast(turns, capacity, is_confirmed):
    known, sample = (Measurement(1, 0, 90, 90, 1, 90),), Sample(30, 5, capacity=capacity)
    lease_holder = PullReport(1, "registry", "app", sample=sample)
    report(turns, "a", 1.0, trials=1, spent=1, is_trying=True)
    assert turns.receive("b", lease_holder, known, 1.0).sample is None

    report(turns, "a", 2.0, trials=1, spent=1, lost=1)

    assert turns.receive("b", lease_holder, known, 2.0).sample == (sample if is_confirmed else None)
