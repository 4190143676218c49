import math

import pytest
import trio

from spegel_gossip.endpoint.resolve.sample import INITIAL_WINDOW, SAMPLE_TIMEOUT, time_sample


async def body(*, rate=math.inf, round_trip=0.0, size=math.inf):
    """Send as TCP does: one window for each round trip, and each twice as large as the last."""
    window, sent = INITIAL_WINDOW, 0
    while sent < size:
        yield bytes(window)
        await trio.sleep(max(round_trip, window / rate))
        sent, window = sent + window, min(2 * window, 1 << 20, max(1500, int(min(rate, 1e12) * round_trip)))
    await trio.sleep_forever()


async def sampled(round_trip=0.0, **link):
    chunks = body(round_trip=round_trip, **link)
    try:
        return await time_sample(chunks, round_trip)
    finally:
        await chunks.aclose()


@pytest.mark.parametrize("rate", [60_000, 250_000, 1_000_000])
async def test_a_thin_link_is_slightly_overestimated_within_the_timeout(rate, autojump_clock):
    assert rate <= await sampled(0.02, rate=rate) <= 1.5 * rate
    assert trio.current_time() <= SAMPLE_TIMEOUT


@pytest.mark.parametrize("round_trip", [0.001, 0.05, 0.15, 0.4])
async def test_slow_start_does_not_make_a_far_registry_look_slow(round_trip, autojump_clock):
    assert await sampled(round_trip, rate=100_000_000) == math.inf


async def test_a_response_that_hangs_shows_no_rate(autojump_clock):
    assert await sampled(size=1) == math.inf
