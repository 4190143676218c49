import socket
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio
import trio.testing

from fakes.channels import contexts
from fakes.virtual_time import settle
from spegel_gossip.net.channel import Channel, accept_either
from spegel_gossip.net.http import limits
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.limits import Limits
from spegel_gossip.net.http.server import HttpServer

LARGE = bytes(16 << 20)
"""A body that is larger than all socket buffers together."""


class Served:
    """A server that echoes each request's method, path and body."""

    def __init__(self) -> None:
        self.asked, self.may_answer = trio.Semaphore(0), trio.Event()
        listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        listener.setblocking(False)
        self.port: int = listener.getsockname()[1]
        self.server = HttpServer(
            listener, self.answer, Limits(max_connections=4, first_request_timeout=1.0, idle_timeout=60)
        )

    async def answer(self, exchange: Exchange) -> None:
        request = exchange.request
        if request.path == "/bug":
            raise ZeroDivisionError("secret of the traceback")
        if request.path == "/slow":
            self.asked.release()
            await self.may_answer.wait()
        if request.path == "/endless":
            await exchange.respond(200, {}, LARGE)
            return
        if request.path.startswith("/short"):
            first = b"ab" if request.path == "/short-at-once" else b""
            channel = await exchange.start(200, {}, content_length=5, first=first)
            if not first:
                await channel.send_all(b"ab")
            self.asked.release()
            if request.path == "/short-and-stuck":
                await trio.sleep_forever()
            exchange.finish(sent=2)
            return
        exchange.is_chunked = request.path == "/no-length"
        body = b"" if request.path == "/unread" else await exchange.read_body(100)
        await exchange.respond(200, {}, f"{request.method} {request.path} ".encode() + body)

    async def connect(self) -> trio.SocketStream:
        return await trio.open_tcp_stream("127.0.0.1", self.port)

    async def converse(self, *steps: bytes) -> bytes:
        """Send each chunk once the server waits for input, then send FIN and return all bytes received."""
        async with await self.connect() as stream:
            for step in steps:
                await stream.send_all(step)
                await settle()
            await stream.send_eof()
            return b"".join([piece async for piece in stream])


@pytest.fixture
async def served(nursery: trio.Nursery, virtual_time) -> Served:
    served = Served()
    await nursery.start(served.server.run)
    return served


def get(path: str, *fields: str, method: str = "GET") -> bytes:
    return "\r\n".join([f"{method} {path} HTTP/1.1", "Host: a", *fields, "", ""]).encode()


def statuses(answers: bytes) -> list[int]:
    return [int(answer[:3]) for answer in answers.split(b"HTTP/1.1 ")[1:]]


def bodies(answers: bytes) -> list[bytes]:
    return [answer.partition(b"\r\n\r\n")[2] for answer in answers.split(b"HTTP/1.1 ")[1:]]


async def test_pipelined_requests_are_answered_in_order(served: Served) -> None:
    answers = await served.converse(
        get("/1") + get("/2", method="HEAD") + get("/3") + get("/4")[:9], get("/4")[9:]
    )

    assert bodies(answers) == [b"GET /1 ", b"", b"GET /3 ", b"GET /4 "]


async def test_a_fragmented_head_and_a_half_close_are_accepted(served: Served) -> None:
    head = get("/slowly")

    answers = await served.converse(head[:7], head[7:-2], head[-2:-1], head[-1:])

    assert bodies(answers) == [b"GET /slowly "]


async def test_empty_lines_before_a_request_are_skipped(served: Served) -> None:
    # RFC 9112, section 2.2: some old clients send an empty line after a body.
    answers = await served.converse(b"\r\n" + get("/1") + b"\r\n", b"\r", b"\n" + get("/2"), b"\r\n")

    assert bodies(answers) == [b"GET /1 ", b"GET /2 "]


async def test_a_head_response_without_a_length_ends_with_its_headers(served: Served) -> None:
    head, _, rest = (await served.converse(get("/no-length", method="HEAD"))).partition(b"\r\n\r\n")

    assert (statuses(head), b"content-length" in head.lower(), rest) == ([200], False, b"")


async def test_a_request_typed_by_hand_is_answered(served: Served) -> None:
    assert bodies(await served.converse(b"GET /livez HTTP/1.0\n\n")) == [b"GET /livez "]


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (get("/")[:9], 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc", 400),
        (b"GET / HTTP/1.1\r\nX: " + b"a" * 200_000, 431),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
        (get("/", "Content-Length: 101", method="POST"), 413),
        (get("/", "Transfer-Encoding: chunked", method="POST"), 411),
        (get("/", "Content-Length: 5", method="POST") + b"four", 400),
        (get("/?" + "a&" * 100), 200),
        (get("/bug"), 500),
    ],
)
async def test_a_bad_request_gets_a_reason_and_connection_close(
    served: Served, sent: bytes, status: int
) -> None:
    answer = await served.converse(sent)

    assert statuses(answer) == [status]
    assert status in {200, 500} or b"connection: close" in answer.lower()
    assert b"secret" not in answer
    assert statuses(await served.converse(get("/"))) == [200]


async def test_expect_100_continue_is_honoured(served: Served) -> None:
    head = get("/", "Content-Length: 2", "Expect: 100-Continue", method="POST")

    assert statuses(await served.converse(head, b"ab" + get("/"))) == [100, 200, 200]


async def test_an_unread_body_closes_the_connection(served: Served) -> None:
    answer = await served.converse(get("/unread", "Content-Length: 2") + b"ab" + get("/"))

    assert bodies(answer) == [b"GET /unread "]
    assert b"connection: close" in answer.lower()


@pytest.mark.parametrize("path", ["/short", "/short-at-once"])
async def test_a_short_body_ends_with_fin_despite_pipelined_input(served: Served, path: str) -> None:
    # A reset would discard the data that the client has not read yet.
    async with await served.connect() as stream:
        await stream.send_all(get(path) + get("/never-read") * 2_000)
        answer = b"".join([piece async for piece in stream])

    assert bodies(answer) == [b"ab"]
    assert b"Content-Length: 5\r\n" in answer


async def test_requests_per_connection_are_unlimited(served: Served) -> None:
    # nginx, for example, closes a connection after 1,000 requests.
    async with await served.connect() as stream:
        for _ in range(1_500):
            await stream.send_all(get("/"))
            assert bodies(await stream.receive_some()) == [b"GET / "]


async def test_an_http_2_upgrade_is_ignored(served: Served) -> None:
    offer = get("/", "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: ")

    assert bodies(await served.converse(offer + get("/next"))) == [b"GET / ", b"GET /next "]


async def test_a_target_may_be_a_whole_url_and_a_method_in_any_case(served: Served) -> None:
    assert bodies(await served.converse(get("http://a:1/path?ns=b", method="get"))) == [b"GET /path "]


async def fill(
    served: Served, stack: AsyncExitStack, count: int, says: bytes = b""
) -> list[trio.SocketStream]:
    streams = [await stack.enter_async_context(await served.connect()) for _ in range(count)]
    if says:
        for stream in streams:
            await stream.send_all(says)
    return streams


@pytest.mark.parametrize("says", [b"", b"GET / HTT", get("/")], ids=["nothing", "half a head", "once"])
async def test_idle_connections_do_not_lock_out_new_clients(served: Served, says: bytes) -> None:
    async with AsyncExitStack() as stack:
        await fill(served, stack, 20, says)

        assert statuses(await served.converse(get("/"))) == [200]


async def test_unfinished_handshakes_have_a_limit_of_their_own(nursery: trio.Nursery, virtual_time) -> None:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    secure = partial(accept_either, context=contexts()[0])
    await nursery.start(HttpServer(listener.socket, None, Limits(max_unused=3), secure=secure).run)

    async with AsyncExitStack() as stack:
        channels = []
        for _ in range(5):
            stream = await trio.open_tcp_stream(*listener.socket.getsockname())
            await stack.enter_async_context(stream)
            await stream.send_all(b"\x16\x03\x01\x00\x05\x01\x02\x00\x00\x03")  # begins a hello of 128 KiB
            channels.append(Channel(stream.socket))
            await settle()

        assert [channel.is_readable() for channel in channels] == [True, True, False, False, False]


async def test_active_connections_are_kept_and_an_excess_client_is_refused(served: Served) -> None:
    async with AsyncExitStack() as stack:
        busy = await fill(served, stack, 4, get("/slow"))
        for _ in busy:
            await served.asked.acquire()

        assert statuses(await served.converse(get("/"))) == [503]

        served.may_answer.set()
        for stream in busy:
            assert statuses(await stream.receive_some()) == [200]


async def test_a_client_that_stalls_its_body_is_evicted(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "STALL_GRACE", 0.0)
    async with AsyncExitStack() as stack:
        await fill(served, stack, 20, get("/", "Content-Length: 9", method="POST"))
        await settle()

        assert statuses(await served.converse(get("/"))) == [200]


async def test_a_client_that_stops_reading_is_evicted(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "STALL_GRACE", 0.0)
    async with AsyncExitStack() as stack:
        for stream in await fill(served, stack, 4, get("/endless")):
            await stream.receive_some(1)  # the response has started
        await settle()

        assert statuses(await served.converse(get("/"))) == [200]


async def test_a_silent_connection_times_out(served: Served) -> None:
    async with await served.connect() as stream:
        await stream.send_all(b"GET / HTT")
        with trio.fail_after(10):
            assert await stream.receive_some() == b""


async def test_draining_finishes_active_requests_and_accepts_no_more(served: Served) -> None:
    async with AsyncExitStack() as stack:
        [busy] = await fill(served, stack, 1, get("/slow"))
        [idle] = await fill(served, stack, 1, get("/"))
        assert statuses(await idle.receive_some()) == [200]
        await served.asked.acquire()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(served.server.drain)
            assert await idle.receive_some() == b""
            served.may_answer.set()

        answer = await busy.receive_some()
        assert statuses(answer) == [200]
        assert b"connection: close" in answer.lower()
        assert await busy.receive_some() == b""
        with pytest.raises(OSError, match="connect"):
            await served.connect()


async def test_draining_waits_for_a_started_response_but_not_for_another_request(
    served: Served,
) -> None:
    async with await served.connect() as stream:
        await stream.send_all(get("/endless"))
        answer = await stream.receive_some()
        assert b"connection: close" not in answer.lower()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(served.server.drain)
            with trio.fail_after(10):
                rest = b"".join([piece async for piece in stream])
        assert (answer + rest).partition(b"\r\n\r\n")[2] == LARGE


async def test_a_response_that_outlasts_the_drain_ends_with_fin(nursery: trio.Nursery) -> None:
    served = Served()
    with trio.CancelScope() as life:
        async with trio.open_nursery() as serving:
            await serving.start(served.server.run)
            stream = await served.connect()
            await stream.send_all(get("/short-and-stuck") + get("/never-read") * 100)
            await served.asked.acquire()
            life.cancel()

    async with stream:
        assert bodies(b"".join([piece async for piece in stream])) == [b"ab"]
