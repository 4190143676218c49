import pytest

from spegel_gossip.swarm.bandwidth import Bandwidth
from spegel_gossip.swarm.history import CAP_TTL, HISTORY_TTL
from spegel_gossip.swarm.pieces import MAX_PIECE, MIN_PIECE


def timed(count=MAX_PIECE, **rates):
    bandwidth = Bandwidth()
    for name, runs in rates.items():
        for rate in runs:
            bandwidth.run_timed(name, count, count / rate, 0)
    return bandwidth


@pytest.mark.parametrize(
    ("origin", "other", "rate"),
    [
        pytest.param([1, 1, 2], [8, 8, 8], 1, id="slow"),
        pytest.param([1, 1], [8, 8, 8], None, id="too few runs"),
        pytest.param([1, 1, 1], [], None, id="nothing to compare with"),
        pytest.param([1, 1, 8], [8, 8, 8], None, id="only busy"),
        pytest.param([1, 1, 1], [1, 1, 8], None, id="one lucky run"),
    ],
)
def test_a_source_is_slow_only_beside_a_faster_one(origin, other, rate):
    assert timed(origin=origin, other=other).slow_rate(["origin"], 0) == rate


def test_a_short_burst_says_nothing_about_a_link():
    assert timed(MIN_PIECE, a=[8] * 3).best(0) == 0


def test_a_beaten_source_is_avoided_until_that_expires_or_it_recovers():
    bandwidth = timed(origin=[1] * 3, other=[8] * 3)
    assert bandwidth.beaten_rate(["origin"], 0) is None

    bandwidth.beaten(["origin", "other", "unknown"], 0)
    assert [bandwidth.beaten_rate(["origin"], at) for at in (0, CAP_TTL)] == [1, None]

    bandwidth.run_timed("origin", MAX_PIECE, MAX_PIECE / 8, 1)
    assert bandwidth.beaten_rate(["origin"], 1) is None


def test_a_limit_needs_a_long_download_or_two_sources():
    bandwidth = timed(a=[1])
    bandwidth.lap_timed("brief.test", 0.1, 0)
    bandwidth.lap_timed("long.test", 1, 0)

    assert [bandwidth.is_tested(name, 0) for name in ("brief.test", "long.test")] == [False, True]
    assert not bandwidth.is_tested("long.test", HISTORY_TTL)
    assert timed(a=[1], b=[1]).is_tested("brief.test", 0)
