import pytest

from spegel_gossip.routing.swarm.upstream import Upstream

MIB = 1 << 20


def download(upstream, *, start, rate, blobs=1, steps=10):
    """Report blobs that share `rate` and whose writes coincide. Return the time of the last write."""
    for step in range(steps):
        now = start + step * blobs * MIB / rate
        for blob in range(blobs):
            upstream.received(MIB, now + blob * 1e-6, is_first=not step)
    return now


@pytest.mark.parametrize("blobs", [1, 3])
def test_small_blobs_add_up_to_a_measurement_without_the_waits_between_them(blobs):
    upstream = Upstream()
    for start in range(6):
        now = download(upstream, start=start, rate=50e6, blobs=blobs, steps=2)
    assert upstream.known_rate(now) == pytest.approx(50e6, rel=0.01)


def test_writes_that_are_reported_together_do_not_look_like_a_fast_registry():
    upstream = Upstream()
    for poll in range(4):
        for blob in range(3):
            upstream.received(5 * MIB, 2.0 * poll + blob * 1e-6, is_first=not poll)
            assert upstream.known_rate(2.0 * poll) <= 1.01 * 15 * MIB / 2


def test_an_old_sample_does_not_inflate_a_later_measurement():
    upstream = Upstream()
    download(upstream, start=0.0, rate=100e6, steps=50)
    now = download(upstream, start=3600.0, rate=1e6, steps=3)
    assert upstream.known_rate(now) == 0
