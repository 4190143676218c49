import math
from contextlib import aclosing

import httpcore
import pytest
import trio

from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes import dial
from spegel_gossip.probes.one_host import probe_host
from spegel_gossip.probes.results import ProbeKind
from spegel_gossip.probes.sample import SAMPLE_BYTES, SAMPLE_TIMEOUT, time_sample
from spegel_gossip.util.slow_start import INITIAL_WINDOW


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


class NearProxy(httpcore.AsyncMockStream):
    """A connection to a proxy that relays a blob from a registry `round_trip` away."""

    def __init__(self, chunks, round_trip):
        super().__init__([])
        self._chunks, self._round_trip, self._heads = chunks, round_trip, []

    async def write(self, buffer, timeout=None):  # noqa: ASYNC109 - httpcore's signature
        if buffer.startswith(b"CONNECT"):
            self._heads.append(b"HTTP/1.1 200 OK\r\n\r\n")
        elif buffer:
            self._heads.append(b"HTTP/1.1 206 OK\r\nContent-Length: %d\r\n\r\n" % SAMPLE_BYTES)

    async def read(self, max_bytes, timeout=None):  # noqa: ASYNC109
        if not self._heads:
            return await anext(self._chunks)
        await trio.sleep(self._round_trip)
        return self._heads.pop()


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(
    ("round_trip", "rate", "at_most"), [(0.1, 18_000_000, math.inf), (0.02, 250_000, 375_000)]
)
async def test_a_proxy_hides_neither_the_distance_nor_a_thin_link(
    scheme, round_trip, rate, at_most, autojump_clock, monkeypatch
):
    async def connect(*_):
        return NearProxy(chunks, round_trip)

    monkeypatch.setattr(dial, "_connect", connect)
    monkeypatch.setattr(dial, "round_trip_of", lambda _: 0.0001)
    endpoint = RegistryEndpoint(f"{scheme}://registry.test/v2")
    view = dial.RuntimeView([endpoint], {f"{scheme}_proxy": "http://127.0.0.1:3128"})
    name = Reference.parse(f"registry.test/app@sha256:{0:064x}")

    async with aclosing(body(rate=rate, round_trip=round_trip)) as chunks:
        result = await probe_host(view, endpoint, name, ProbeKind.SAMPLE, lambda _: None)

    assert result.status == 206
    assert rate <= result.rate <= at_most
