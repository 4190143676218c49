import pytest

from spegel_gossip.swarm.messages import SILENCE_TIMEOUT, PullReport
from spegel_gossip.swarm.turns import CATCH_UP_INTERVAL, PullTurns


def report(turns, member, now, **fields):
    return turns.receive(member, PullReport(1, "registry", "app", **fields), (), now)


def granted(turns, now, members="bcdef"):
    return "".join(member for member in members if report(turns, member, now, trial_size=1).is_granted)


@pytest.fixture
def turns():
    turns = PullTurns()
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


def test_every_pull_learns_what_the_trials_have_cost(turns):
    report(turns, "a", 1.0, trials=2, spent=5, lost=3)
    report(turns, "b", 1.0, trials=1, spent=4, lost=4)
    turn = report(turns, "c", 1.0)
    assert (turn.spent, turn.lost) == (9, 7)


def test_the_lost_trials_of_another_image_do_not_count(turns):
    report(turns, "a", 1.0, trials=1, spent=5, lost=5, largest=9)
    turn = report(turns, "b", 1.0, largest=2)
    assert (turn.spent, turn.lost) == (5, 0)


def test_a_response_names_the_request_that_it_answers(turns):
    assert report(turns, "a", 0.1, trial_size=1, request=2).request == 2
