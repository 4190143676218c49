import pytest
from hypothesis import given
from hypothesis import strategies as st

from spegel_gossip.swarm.schedule import BOUND, FACTOR, MIN_PROGRESS, SLACK, Rates, Schedule, Work

RATES = Rates(total=1e6, per_blob=1e6)
TICK = 0.1


def run(size, pace, *, waits=TICK, multiplier=1):
    """Return the seconds and the bytes left when a pull ends or is late. `pace` is a share of `RATES`."""
    schedule, seconds, remaining = Schedule(), 0.0, size
    while remaining:
        if schedule.is_late(schedule.spare(Work([size], [remaining], 1, 3), RATES)):
            break
        count = min(remaining, int(pace(seconds) * RATES.total * TICK))
        schedule.record(received=count)
        schedule.advance(waits, RATES, requests=1, in_transit=0, multiplier=multiplier)
        seconds, remaining = seconds + TICK, remaining - count
    return seconds, remaining


@given(st.integers(1, 30_000_000), st.floats(0, 2))
def test_a_pull_that_leaves_when_it_is_late_keeps_the_bound(size, pace):
    seconds, remaining = run(size, lambda _: pace)
    assert seconds + remaining / RATES.total <= FACTOR * size / RATES.total + BOUND


@pytest.mark.parametrize(("multiplier", "is_late"), [(1, True), (3, False)])
def test_a_slow_download_is_affordable_on_a_busy_node(multiplier, is_late):
    _, remaining = run(10_000_000, lambda _: 0.2, multiplier=multiplier)
    assert bool(remaining) == is_late


@pytest.mark.parametrize(("size", "is_late"), [(2_000_000, True), (20_000_000, False)])
def test_the_slack_grows_with_the_pull(size, is_late):
    _, remaining = run(size, lambda seconds: not 1 < seconds < 11)
    assert bool(remaining) == is_late


def test_a_pull_that_waits_for_containerd_is_never_late():
    assert run(2_000_000, lambda _: 0.1, waits=0.0)[1] == 0


@pytest.mark.parametrize(("pace", "is_late"), [(0.1, True), (1, False)])
def test_a_late_pull_does_not_recover_by_a_trickle_while_it_waits_for_containerd(pace, is_late):
    schedule = Schedule()
    schedule.advance(BOUND, RATES, requests=1, in_transit=0)

    schedule.record(received=int(pace * RATES.total * TICK))
    schedule.advance(0.0, RATES, requests=1, in_transit=0)

    assert schedule.is_late(spare=0.0) == is_late


def test_a_limit_on_each_connection_makes_the_largest_blob_decide():
    assert Rates(total=30, per_blob=10).seconds_for([100, 10, 10], slots=3) == 10


def test_what_the_registry_sent_before_it_was_measured_is_charged_at_its_rate():
    measured = RATES._replace(latency=0.3)
    early, late = Schedule(), Schedule()
    for schedule, rates in ((early, measured), (late, Rates())):
        schedule.record(received=500_000, is_completed=True)
        for each in (rates, measured, measured):
            schedule.advance(0.0, each, requests=1, in_transit=0)

    assert late.waited == early.waited == pytest.approx(0.8)


def after(arrivals, *, rates=RATES, in_transit=0, are_blobs=False):
    """Return a schedule after one tick for each number of bytes in `arrivals`."""
    schedule = Schedule()
    for count in arrivals:
        schedule.record(received=count, is_completed=are_blobs and count > 0)
        schedule.advance(TICK, rates, requests=1, in_transit=in_transit)
    return schedule


def test_tiny_blobs_that_arrive_as_fast_as_from_a_far_registry_keep_its_pace():
    assert not after([100] * 50, rates=RATES._replace(latency=TICK), are_blobs=True).is_slipping


@pytest.mark.parametrize(("are_blobs", "is_stalled"), [(True, False), (False, True)])
def test_a_trickle_is_a_stall_unless_it_completes_blobs(are_blobs, is_stalled):
    assert (after([MIN_PROGRESS // 100] * 50, are_blobs=are_blobs).stalled_for > SLACK) == is_stalled


def test_bursts_at_the_registrys_pace_do_not_put_a_pull_behind():
    burst = int(RATES.total * 2)

    assert after([burst, *[0] * 19], in_transit=burst).behind <= 0


def test_a_fast_start_does_not_hide_a_slow_spell():
    assert after([*[int(RATES.total)] * 50, *[MIN_PROGRESS // 4] * 50]).behind == SLACK


def test_a_pull_that_gets_bytes_is_not_behind_an_unknown_rate():
    assert not after([MIN_PROGRESS] * 50, rates=Rates()).is_slipping
