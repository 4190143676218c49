from types import SimpleNamespace

import pytest

from spegel_gossip.swarm.bandwidth import Bandwidth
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


def request(origin):
    """Return a request that has got one byte since time 0."""
    return SimpleNamespace(origins=[origin], sources=[origin], start=0, offset=1, started_at=0)


@pytest.mark.parametrize(
    ("origins", "is_slow"), [(["slow"], True), (["slow", "fast"], True), (["fast"], False)]
)
def test_one_slow_entry_point_leaves_the_link_unused(origins, is_slow):
    reading = [request(name) for name in origins]
    assert timed(slow=[1] * 3, fast=[20] * 3).is_behind_slow_link(reading, 1) == is_slow
