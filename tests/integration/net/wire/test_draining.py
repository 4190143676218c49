import pytest
import trio

from fakes.virtual_time import settle
from integration.net.wire.endpoints import Endpoints
from spegel_gossip.net.http import connection
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.response import PeerUnreachableError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest


async def test_draining_finishes_active_requests_and_accepts_no_more(
    endpoints: Endpoints, keyring: Keyring | None
) -> None:
    a, b = await endpoints.make("a", keyring), await endpoints.make("b", keyring)
    asked, may_answer = trio.Event(), trio.Event()
    answers: list[bytes] = []

    async def slow(request: PeerRequest, exchange: PeerExchange) -> None:
        asked.set()
        await may_answer.wait()
        await exchange.respond(200, body=b"at last")

    async def ask() -> None:
        answers.append((await a.client.call(b.peer, "GET", "/slow")).body)

    b.server.route("/slow", slow)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await asked.wait()
        nursery.start_soon(b.server.drain)
        await settle()

        with pytest.raises(PeerUnreachableError):
            await a.client.call(b.peer, "GET", "/slow")
        may_answer.set()

    assert answers == [b"at last"]


async def test_a_server_with_idle_connections_only_is_drained_at_once(
    endpoints: Endpoints, keyring: Keyring | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "LINGER_TIMEOUT", 10.0)  # a lingering close must not delay it either
    a, b = await endpoints.make("a", keyring), await endpoints.make("b", keyring)
    await a.client.call(b.peer, "GET", "/nothing")

    with trio.fail_after(5.0):
        await b.server.drain()
