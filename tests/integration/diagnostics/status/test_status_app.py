import re
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, aclosing

import pytest
import trio
import trio.testing

from fakes.http_client import HttpClient
from spegel_gossip.diagnostics.status.app import (
    MAX_VIEWERS,
    SNAPSHOT_TIMEOUT,
    EventStreams,
    create_status_app,
)
from spegel_gossip.diagnostics.status.server import open_page_handler
from spegel_gossip.interfaces.routing import OwnersUnreachableError
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.node.listeners import listen
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import TagName
from spegel_gossip.swim.address import Address
from spegel_gossip.util.health import Health
from spegel_gossip.version import __version__


@pytest.fixture
def health() -> Health:
    return Health(is_ready=True)


async def members(query: Mapping[str, str]) -> object:
    return {"cluster": "c", "self": "a", "members": [], "query": dict(query)}


async def holders(query: Mapping[str, str]) -> object:
    if not query.get("key"):
        raise InvalidReferenceError("", "it is empty")
    raise OwnersUnreachableError(TagName("docker.io", "library/nginx", "latest"))


async def broken(query: Mapping[str, str]) -> object:
    raise ZeroDivisionError("a bug in a snapshot")


async def stuck(query: Mapping[str, str]) -> object:
    await trio.Event().wait()
    return None


SNAPSHOTS = {"members": members, "holders": holders, "broken": broken, "stuck": stuck}


@pytest.fixture
async def port(nursery: trio.Nursery, health: Health) -> int:
    listener = listen("--status-listen", Address("127.0.0.1", 0))

    async def serve(task_status: trio.TaskStatus[None]) -> None:
        async with open_page_handler(health=lambda: health, snapshots=SNAPSHOTS) as handler:
            await HttpServer(listener, handler).run(task_status=task_status)

    await nursery.start(serve)
    return listener.getsockname()[1]


@pytest.fixture
async def client(port: int) -> AsyncIterator[HttpClient]:
    client = await HttpClient.connect(port)
    yield client
    await client.aclose()


async def test_metrics_are_in_the_text_format(client: HttpClient) -> None:
    reply = await client.ask("/metrics")

    assert reply.status == 200
    assert reply.headers["content-type"].startswith("text/plain")
    assert f'spegel_gossip_build_info{{version="{__version__}"}} 1.0' in reply.body.decode()


async def test_open_metrics_is_served_on_request(client: HttpClient) -> None:
    reply = await client.ask("/metrics", headers=[("Accept", "application/openmetrics-text; version=1.0.0")])

    assert reply.headers["content-type"].startswith("application/openmetrics-text")
    assert reply.body.endswith(b"# EOF\n")


async def test_requests_that_arrive_while_the_application_loads_are_all_served(port: int) -> None:
    statuses = []

    async def ask() -> None:
        async with aclosing(await HttpClient.connect(port)) as client:
            statuses.append((await client.ask("/api/members.json")).status)

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(ask)

    assert statuses == [200] * 5


async def test_the_applications_own_socket_serves_no_other_client(client: HttpClient, monkeypatch) -> None:
    addresses, connect = [], trio.open_unix_socket
    monkeypatch.setattr(
        trio, "open_unix_socket", lambda address: addresses.append(address) or connect(address)
    )
    assert (await client.ask("/api/members.json")).status == 200

    with trio.socket.socket(socket.AF_UNIX) as other:
        await other.connect(addresses[0])
        await other.send(b"GET /api/members.json HTTP/1.1\r\nHost: a\r\n\r\n")

        assert (await other.recv(100)).startswith(b"HTTP/1.1 403")


async def test_a_snapshot_receives_the_query(client: HttpClient) -> None:
    reply = await client.ask("/api/members.json?zone=a&x=%C3%BC")

    assert reply.status == 200
    assert reply.headers["content-type"] == "application/json"
    assert reply.json()["query"] == {"zone": "a", "x": "ü"}


@pytest.mark.parametrize(
    ("target", "status"),
    [
        ("/api/holders.json", 400),
        ("/api/holders.json?key=nginx", 503),
        ("/api/nothing.json", 404),
        ("/api/members", 404),
        ("/api/../metrics", 404),
        ("/api/.json", 404),
        ("/metrics/", 404),
        ("/debug/pprof", 404),
        ("/v2/", 404),
        ("/%ff", 404),
        ("/" + "x" * 5000, 404),
    ],
)
async def test_an_error_response_gives_the_reason(client: HttpClient, target: str, status: int) -> None:
    reply = await client.ask(target)

    assert reply.status == status
    assert reply.json()["error"]


async def test_a_bug_in_a_snapshot_is_a_500_without_its_text(client: HttpClient) -> None:
    reply = await client.ask("/api/broken.json")

    assert reply.status == 500
    assert b"ZeroDivisionError" not in reply.body
    assert (await client.ask("/livez")).status == 200


@pytest.mark.parametrize("target", ["/", "/metrics", "/api/members.json", "/readyz"])
@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
async def test_the_api_is_read_only(client: HttpClient, target: str, method: str) -> None:
    reply = await client.ask(target, method=method)

    assert reply.status == 405
    assert "GET" in reply.headers["allow"]


async def test_an_unexpected_request_body_is_ignored(client: HttpClient) -> None:
    assert (await client.ask("/livez", body=b"x" * 100_000)).status == 200


async def test_ready_and_alive(client: HttpClient) -> None:
    assert (await client.ask("/readyz")).json() == {"ready": True, "reasons": []}
    assert (await client.ask("/livez")).status == 200
    assert (await client.ask("/readyz", method="HEAD")).status == 200


@pytest.mark.parametrize("health", [Health(is_ready=False, reasons=("content root unreadable: mount it",))])
async def test_not_ready_says_what_to_do(client: HttpClient) -> None:
    reply = await client.ask("/readyz")

    assert reply.status == 503
    assert reply.json()["reasons"] == ["content root unreadable: mount it"]


async def test_the_page_loads_no_external_resources(client: HttpClient) -> None:
    reply = await client.ask("/")

    assert reply.headers["content-type"] == "text/html; charset=utf-8"
    text = reply.body.decode()
    assert not re.search(r"https?://|//[a-z]+\.|@import|<(?:img|iframe|link rel=.stylesheet)|src=", text)
    assert "innerHTML" not in text, "names come from other nodes"


async def test_the_page_may_run_its_own_script_only(client: HttpClient) -> None:
    policy = (await client.ask("/")).headers["content-security-policy"]

    assert "default-src 'none'" in policy
    assert re.search(r"script-src 'sha256-[A-Za-z0-9+/=]{44}';", policy)
    assert "unsafe" not in policy


async def test_every_member_state_has_a_colour_on_the_page(client: HttpClient) -> None:
    text = (await client.ask("/")).body.decode()

    states = re.search(r"const STATES = \{(.*?)\}", text)
    assert states is not None
    assert set(re.findall(r"(\w+):", states[1])) == {"alive", "suspect", "dead", "left"}


async def test_the_event_stream_sends_changes_and_does_not_delay_shutdown(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def status(query: Mapping[str, str]) -> object:
        return {"uptime_s": round(trio.current_time() - began_at)}

    began_at = trio.current_time()
    stopping = trio.Event()
    streams = EventStreams({"status": status, "members": members, "other": members}, stopping)
    events = []
    async for event in streams.events():
        events.append(event.decode().splitlines())
        if len(events) == 5:
            stopping.set()

    assert [name for name, *_ in events] == ["event: status", "event: members", *3 * ["event: status"]]
    assert events[-1] == ["event: status", 'data: {"uptime_s":3}', ""]


async def test_event_streams_are_limited() -> None:
    streams = EventStreams({"members": members}, trio.Event())
    async with AsyncExitStack() as stack:
        pages = [await stack.enter_async_context(aclosing(streams.events())) for _ in range(MAX_VIEWERS + 2)]

        seen = [await anext(page, b"") for page in pages]

        assert [bool(event) for event in seen] == [True] * MAX_VIEWERS + [False] * 2
        await pages[0].aclose()
        async with aclosing(streams.events()) as page:
            assert await anext(page)


async def test_a_stuck_snapshot_times_out(autojump_clock: trio.testing.MockClock) -> None:
    # Without sockets: the virtual clock would not wait for them.
    reply = await create_status_app(snapshots=SNAPSHOTS).test_client().get("/api/stuck.json")

    assert reply.status_code == 504
    assert trio.current_time() == pytest.approx(SNAPSHOT_TIMEOUT, abs=1)
