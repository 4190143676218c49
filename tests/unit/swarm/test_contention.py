import pytest

from spegel_gossip.swarm.contention import MAX_MULTIPLIER, Contention, CpuDelay, combined


def after(*seconds):
    """Each second is given as the shares of it that the mirror waits, and that it is throttled."""
    contention, waiting, throttled = Contention(), 100.0, 50.0
    contention.update(CpuDelay(waiting, throttled), 0)
    for now, second in enumerate(seconds, 1):
        waiting, throttled = waiting + second[0], throttled + second[1]
        contention.update(CpuDelay(waiting, throttled), now)
    return contention


@pytest.mark.parametrize(
    ("second", "multiplier"),
    [
        pytest.param((0, 0), 1, id="idle"),
        pytest.param((0.75, 0), 4, id="busy"),
        pytest.param((1, 0), MAX_MULTIPLIER, id="very busy"),
        pytest.param((0.9, 0.9), 1, id="a limit"),
        pytest.param((0, 0.9), 1, id="a limit that does not count as waiting"),
        pytest.param((0.5, -50), 2, id="another cgroup"),
    ],
)
def test_only_the_wait_for_a_busy_cpu_stretches_time(second, multiplier):
    assert after(second).multiplier == pytest.approx(multiplier)


def test_the_multiplier_falls_once_the_cpus_are_free():
    assert after(*[(1, 0)] * 60, *[(0, 0)] * 3).multiplier < 1.1


@pytest.mark.parametrize(
    ("own", "lease_holders", "multiplier"),
    [
        pytest.param(2, [1, 2], 4, id="both are busy"),
        pytest.param(1, [8], 1, id="an idle reader"),
        pytest.param(2, [8], 4, id="a less busy reader"),
        pytest.param(3, [1], 3, id="an idle lease holder"),
        pytest.param(3, [], 3, id="no lease holder"),
        pytest.param(3, [0], 3, id="an impossible report"),
        pytest.param(5, [5], MAX_MULTIPLIER, id="the limit"),
    ],
)
def test_a_busy_lease_holder_is_excused_as_far_as_its_reader_is_busy(own, lease_holders, multiplier):
    assert combined(own, lease_holders) == multiplier


def test_without_a_reading_nothing_is_stretched():
    contention = after((1, 0))
    contention.update(None, 2)
    assert contention.multiplier == 1
