import pytest
import trio

from integration.net.wire.endpoints import Endpoints
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.response import PeerResponse
from spegel_gossip.net.wire.server import PeerExchange, PeerHandler, PeerRequest

PAYLOAD = bytes(range(256)) * 4096


def serve(payload: bytes, *, send: int | None = None) -> PeerHandler:
    """Return a handler that writes the body directly to the socket, truncated to `send` bytes if given."""

    async def handler(request: PeerRequest, exchange: PeerExchange) -> None:
        channel = await exchange.start(200, headers={"Content-Type": "x/y"}, content_length=len(payload))
        if request.method == "HEAD":
            exchange.finish(sent=0)
            return
        sent = 0
        stop = len(payload) if send is None else send
        while sent < stop:
            await channel.send_all(chunk := payload[sent : min(stop, sent + 100_000)])
            sent += len(chunk)
        exchange.finish(sent=sent)

    return handler


async def read(response: PeerResponse) -> bytes:
    """Read a streamed body until Content-Length is reached or the connection closes."""
    body = response.head
    while len(body) < response.content_length:
        data = await response.channel.recv(min(65536, response.content_length - len(body)))
        if not data:
            break
        body += data
    return body


@pytest.mark.parametrize("size", [0, 1, 10, 20_000, len(PAYLOAD)])
async def test_a_body_goes_from_socket_to_socket(
    endpoints: Endpoints, keyring: Keyring | None, size: int
) -> None:
    a, b = await endpoints.make("a", keyring), await endpoints.make("b", keyring)
    b.server.route("/blobs/", serve(PAYLOAD[:size]))

    response = await a.client.open(b.peer, "GET", "/blobs/x", headers={})

    assert (response.status, response.content_length) == (200, size)
    assert response.headers["content-type"] == "x/y"
    assert await read(response) == PAYLOAD[:size]
    response.close(drained=True)


async def test_the_connection_is_reused_after_a_streamed_body(
    endpoints: Endpoints, keyring: Keyring | None
) -> None:
    a, b = await endpoints.make("a", keyring), await endpoints.make("b", keyring)
    b.server.route("/blobs/", serve(PAYLOAD))
    ports = set()
    for method in ("GET", "HEAD", "GET"):
        response = await a.client.open(b.peer, method, "/blobs/x", headers={})
        assert response.content_length == len(PAYLOAD)
        if method == "GET":
            assert await read(response) == PAYLOAD
        ports.add(response.channel.socket.getsockname()[1])
        response.close(drained=True)

    assert len(ports) == 1


async def test_a_short_body_ends_with_fin(endpoints: Endpoints, keyring: Keyring | None) -> None:
    a, b = await endpoints.make("a", keyring), await endpoints.make("b", keyring)
    b.server.route("/blobs/", serve(PAYLOAD, send=300_000))

    response = await a.client.open(b.peer, "GET", "/blobs/x", headers={})

    # A reset would raise here, and could discard bytes that were already sent.
    assert await read(response) == PAYLOAD[:300_000]
    response.close(drained=False)


async def test_a_short_body_ends_with_fin_even_with_input_unread(
    endpoints: Endpoints, keyring: Keyring | None
) -> None:
    a, b = await endpoints.make("a", keyring), await endpoints.make("b", keyring)
    b.server.route("/blobs/", serve(PAYLOAD, send=1000))

    response = await a.client.open(b.peer, "GET", "/blobs/x", headers={})
    await response.channel.send_all(b"GET / HTTP/1.1\r\n\r\n" * 100)

    assert await read(response) == PAYLOAD[:1000]
    response.close(drained=False)


async def test_a_client_disconnect_ends_only_its_connection(
    endpoints: Endpoints, keyring: Keyring | None
) -> None:
    a, b = await endpoints.make("a", keyring), await endpoints.make("b", keyring)
    b.server.route("/blobs/", serve(PAYLOAD * 8))

    response = await a.client.open(b.peer, "GET", "/blobs/x", headers={})
    response.close(drained=False)
    response.close(drained=False)
    again = await a.client.open(b.peer, "GET", "/blobs/x", headers={})

    assert await read(again) == PAYLOAD * 8
    again.close(drained=True)


async def test_a_stopped_server_ends_a_body_with_fin(endpoints: Endpoints, keyring: Keyring | None) -> None:
    a, b = await endpoints.make("a", keyring), await endpoints.make("b", keyring)

    async def endless(request: PeerRequest, exchange: PeerExchange) -> None:
        channel = await exchange.start(200, headers={}, content_length=1_000_000)
        await channel.send_all(b"first")
        await trio.sleep_forever()

    b.server.route("/blobs/", endless)
    response = await a.client.open(b.peer, "GET", "/blobs/x", headers={})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(endpoints.stop, b)

        assert await read(response) == b"first"
        response.close(drained=False)
