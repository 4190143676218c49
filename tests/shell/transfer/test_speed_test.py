import math
from contextlib import ExitStack

import pytest
import trio

from shell.net.wire.endpoints import Endpoints, make_keyring
from spegel_gossip.routing.swarm import speed_tests
from spegel_gossip.routing.swarm.speed_tests import MAX_TEST_BYTES, SpeedTest
from spegel_gossip.transfer.speed_test import RECEIVE_PATH, SEND_PATH, PeerSpeedTester

RATE = 50_000


@pytest.fixture
async def pair(nursery, monkeypatch):
    monkeypatch.setattr(speed_tests, "MAX_TEST_DURATION", 20.0)
    with ExitStack() as stack:
        endpoints, keyring = Endpoints(nursery, stack), make_keyring()
        nodes = [await endpoints.make(name, keyring) for name in "ab"]
        yield nodes
        for node in nodes:
            await endpoints.stop(node)


def make_tester(node, other, upload_limit=None):
    find_peer = {other.name: other.peer}.get
    return PeerSpeedTester(
        node.client, node.server, find_peer=find_peer, max_rate=lambda: upload_limit or math.inf
    )


@pytest.mark.parametrize(
    ("own_limit", "peer_limit", "passes"),
    [(None, RATE, True), (RATE - 1, None, False), (None, RATE - 1, False)],
)
async def test_both_directions_must_allow_the_rate(pair, own_limit, peer_limit, passes):
    a, b = pair
    make_tester(b, a, peer_limit)
    assert await make_tester(a, b, own_limit).passes(SpeedTest("b", RATE)) == passes


async def test_a_download_only_test_ignores_the_own_upload_limit(pair):
    a, b = pair
    make_tester(b, a)
    assert await make_tester(a, b, RATE - 1).passes(SpeedTest("b", RATE, is_download_only=True))


async def test_a_peer_that_never_responds_fails(pair):
    a, b = pair
    b.server.route("/", lambda *_: trio.Event().wait())
    assert not await make_tester(a, b).passes(SpeedTest("b", 1e8))


async def test_a_peer_that_sends_too_few_bytes_fails(pair):
    a, b = pair
    b.server.route("/", lambda _request, exchange: exchange.respond(200))
    assert not await make_tester(a, b).passes(SpeedTest("b", RATE))


@pytest.mark.parametrize("path", [SEND_PATH, RECEIVE_PATH])
@pytest.mark.parametrize("rate", ["", "0", "-1", "1.5", "9" * 400])
async def test_an_invalid_rate_gets_400(pair, path, rate):
    a, b = pair
    make_tester(b, a)
    assert (await a.client.call(b.peer, "GET", f"{path}?rate={rate}")).status == 400


async def test_a_peer_cannot_request_unlimited_bytes(pair):
    a, b = pair
    make_tester(b, a)
    response = await a.client.open(b.peer, "GET", f"{SEND_PATH}?rate={10**19}")
    response.close(drained=False)
    assert response.content_length == MAX_TEST_BYTES
