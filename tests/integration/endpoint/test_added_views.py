"""A view that somebody adds under `/v2` works as in Flask, apart from what docs/architecture.md lists."""

import pytest
import trio
from quart import abort
from structlog.testing import capture_logs

from spegel_gossip.endpoint import server
from spegel_gossip.endpoint.app import OciResponse, create_app
from spegel_gossip.net.http.quart import request
from spegel_gossip.oci.digest import Digest

REPEATED = [("Link", "</a>"), ("Link", "</b>"), ("Set-Cookie", "a=1"), ("Set-Cookie", "b=2")]


async def refuse(status):
    abort(status)


async def argument():
    return request.args["n"]


async def echo():
    return await request.exchange.read_body(4)


async def links():
    return "", REPEATED


async def address():
    return request.remote_addr


async def add_headers(response):
    if isinstance(response, OciResponse):
        response.headers.extend(REPEATED)
    return response


@pytest.fixture
def service(service, monkeypatch):
    """The usual service, whose application will have the views above."""

    def create_with_views(*arguments):
        app = create_app(*arguments)
        for view in (refuse, argument, echo, links, address):
            rule = "/v2/refuse/<int:status>" if view is refuse else f"/v2/{view.__name__}"
            # The endpoint's prefix puts the view into the blueprint of the distribution API.
            app.add_url_rule(rule, f"distribution.{view.__name__}", view, methods=["GET", "POST"])
        app.after_request(add_headers)
        return app

    monkeypatch.setattr(server, "create_app", create_with_views)
    return service


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("status", [401, 403, 404, 405, 503])
async def test_abort_sends_its_status_and_is_no_bug(client, method, status):
    with capture_logs() as logs:
        reply = await client.ask(f"/v2/refuse/{status}", method=method)

    assert reply.status == status
    assert "error" not in [entry["log_level"] for entry in logs]


async def test_a_missing_argument_is_a_bad_request(client):
    assert (await client.ask("/v2/argument?n=3")).body == b"3"
    assert (await client.ask("/v2/argument")).status == 400


async def test_an_oversized_body_is_too_large(client):
    assert (await client.ask("/v2/echo", method="POST", body=b"1234")).body == b"1234"
    assert (await client.ask("/v2/echo", method="POST", body=b"12345")).status == 413


@pytest.mark.parametrize("path", ["/v2/links", "/v2/", f"/v2/a/blobs/{Digest.of(b'layer')}"])
async def test_each_value_of_a_repeated_header_is_sent(port, store, path):
    store.add_blob(b"layer")
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        response = b"".join([piece async for piece in stream]).decode()

    assert response.startswith("HTTP/1.1 200")
    assert "".join(f"{name}: {value}\r\n" for name, value in REPEATED) in response


async def test_the_client_cannot_choose_its_address(client):
    reply = await client.ask("/v2/address", headers=[("Remote-Addr", "192.0.2.1")])

    assert reply.body == b"127.0.0.1"
