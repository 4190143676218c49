import pytest
from hypothesis import given
from hypothesis import strategies as st

from spegel_gossip.swarm.history import HISTORY_TTL, History, Rates, Stopwatch
from spegel_gossip.swarm.messages import MAX_MEASUREMENTS, Measurement, PullReport
from spegel_gossip.swarm.schedule import SLACK, Pace, Progress, Schedule, Trial
from spegel_gossip.swarm.turns import CATCH_UP_INTERVAL, Turns

MIB = 1 << 20
PACE = Pace(rate=100.0, per_blob=0.0, slack=SLACK)


@given(st.lists(st.tuples(st.floats(0, 0.5), st.integers(0, 200))))
def test_a_pull_that_was_never_late_has_kept_half_the_rate(steps):
    schedule = Schedule()
    for seconds, received in steps:
        schedule.advance(PACE, seconds=seconds, received=received, blobs=0)
        if schedule.is_late:
            return
    assert schedule.progress.seconds <= 2 * schedule.progress.received / PACE.rate + SLACK + 1e-9


def test_a_good_start_does_not_excuse_a_stall():
    schedule = Schedule()
    schedule.advance(PACE, seconds=0.1, received=10**9, blobs=0)
    schedule.advance(PACE, seconds=SLACK, received=0, blobs=0)
    assert schedule.is_late


@pytest.mark.parametrize(("seconds", "wins"), [(0.5, True), (1.5, False)])
def test_a_trial_must_beat_what_the_peers_may_have_had_under_way(seconds, wins):
    schedule = Schedule()
    schedule.advance(PACE, seconds=2.0, received=0, blobs=0)
    assert Trial(Progress(), Progress(), in_transit=MIB).wins(Progress(seconds, MIB), schedule) == wins


def measured(node, rate, *, age=0.0, capacity=None):
    return Measurement(node, round(age * 1000), rate, rate, 0, capacity or rate)


def expected(history, now=0.0, triers=()):
    rates = history.expected("registry", now, triers=triers, within=5.0)
    return rates and min(rates.total, rates.per_blob)


def test_a_late_start_does_not_lower_a_rate():
    stopwatch = Stopwatch(started_at=10.0, waited=1.6, offset=MIB, total=MIB)
    assert stopwatch.rates(10.2, offset=3 * MIB, total=3 * MIB) == pytest.approx((10 * MIB, 10 * MIB, 1.5))


def test_the_best_rate_counts_until_it_expires():
    history = History(own=0)
    history.merge("registry", [measured(1, 100, age=60), measured(2, 10)], 0.0)
    assert [expected(history, now) for now in (0, HISTORY_TTL - 1, HISTORY_TTL)] == [100, 10, None]


def test_one_other_node_has_not_measured_a_registry():
    history = History(own=0)
    history.merge("registry", [measured(1, 10)], 0.0)
    assert not history.is_measured("registry", 0.0)
    history.merge("registry", [measured(2, 10)], 0.0)
    assert history.is_measured("registry", 0.0)
    history.received(100.0, 0.0)
    assert not history.is_measured("registry", 0.0), "both are slower than this node"


@pytest.mark.parametrize(("capacity", "rate"), [(100, 10), (10, 100)])
def test_a_trial_outranks_the_history_unless_its_node_is_slower(capacity, rate):
    history = History(own=0)
    history.measured("registry", Rates(100.0, 100.0, 0.0), -60.0)
    history.merge("registry", [measured(1, 10, capacity=capacity)], 0.0)
    assert expected(history, triers=(1,)) == rate


def test_an_echo_does_not_make_a_measurement_younger():
    history = History(own=0)
    history.merge("registry", [measured(1, 100)], 0.0)
    for now in range(1, 100):
        history.merge("registry", history.of("registry", now), now + 0.1)
    assert history.of("registry", 100.0)[0].age_ms == 100_000


def test_the_newest_measurements_are_kept():
    history = History(own=0)
    history.merge("registry", [measured(node, 1, age=node) for node in range(1, 20)], 0.0)
    assert {one.node for one in history.of("registry", 0.0)} == set(range(1, MAX_MEASUREMENTS + 1))


def granted(turns, now, members=range(100)):
    report = PullReport(1, "registry", "app", trial_size=1)
    return {member for member in members if turns.receive(member, report, now)}


def test_the_pause_between_trials_doubles():
    turns = Turns()
    counts = [len(granted(turns, step * SLACK)) for step in range(8)]
    assert counts == [1, 2, 2, 3, 3, 3, 3, 4]


def test_a_win_frees_two_turns_after_the_others_have_had_time_to_catch_up():
    turns = Turns()
    assert granted(turns, 0.0) == {0}
    for _ in range(2):
        turns.receive(0, PullReport(1, "registry", "app", trials=1, has_won=True), 0.1)
    assert granted(turns, 0.2, range(1, 100)) == set()
    assert granted(turns, 0.1 + CATCH_UP_INTERVAL, range(1, 100)) == {1, 2}
