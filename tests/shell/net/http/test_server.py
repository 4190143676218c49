from __future__ import annotations

import socket
from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

from spegel_gossip.net.http import limits
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.limits import Limits
from spegel_gossip.net.http.server import HttpServer

LARGE = bytes(16 << 20)
"""More than all socket buffers hold."""


class Served:
    """A server whose answers are the method, the path and the body that it was asked with."""

    def __init__(self) -> None:
        self.asked, self.may_answer = trio.Semaphore(0), trio.Event()
        listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        listener.setblocking(False)
        self.port: int = listener.getsockname()[1]
        self.server = HttpServer(
            listener, self.answer, Limits(max_connections=4, first_timeout=1.0, idle_timeout=60)
        )

    async def answer(self, exchange: Exchange) -> None:
        request = exchange.request
        if request.path == "/bug":
            raise ZeroDivisionError("secret of the traceback")
        if request.path == "/slow":
            self.asked.release()
            await self.may_answer.wait()
        if request.path == "/endless":
            await exchange.answer(200, {}, LARGE)
            return
        if request.path.startswith("/short"):
            first = b"ab" if request.path == "/short-at-once" else b""
            sock = await exchange.start(200, {}, content_length=5, first=first)
            if not first:
                await sock.send(b"ab")
            self.asked.release()
            if request.path == "/short-and-stuck":
                await trio.sleep_forever()
            exchange.finish(sent=2)
            return
        body = b"" if request.path == "/unread" else await exchange.read_body(100)
        await exchange.answer(200, {}, f"{request.method} {request.path} ".encode() + body)

    async def connect(self) -> trio.SocketStream:
        return await trio.open_tcp_stream("127.0.0.1", self.port)

    async def converse(self, *steps: bytes) -> bytes:
        """Send piece after piece, each once the server waits for it, then FIN; return all that came."""
        async with await self.connect() as stream:
            for step in steps:
                await stream.send_all(step)
                await trio.testing.wait_all_tasks_blocked(0.01)
            await stream.send_eof()
            return b"".join([piece async for piece in stream])


@pytest.fixture
async def served(nursery: trio.Nursery) -> Served:
    served = Served()
    await nursery.start(served.server.run)
    return served


def get(path: str, *fields: str, method: str = "GET") -> bytes:
    return "\r\n".join([f"{method} {path} HTTP/1.1", "Host: a", *fields, "", ""]).encode()


def statuses(answers: bytes) -> list[int]:
    return [int(answer[:3]) for answer in answers.split(b"HTTP/1.1 ")[1:]]


def bodies(answers: bytes) -> list[bytes]:
    return [answer.partition(b"\r\n\r\n")[2] for answer in answers.split(b"HTTP/1.1 ")[1:]]


async def test_requests_sent_ahead_are_answered_in_order(served: Served) -> None:
    answers = await served.converse(
        get("/1") + get("/2", method="HEAD") + get("/3") + get("/4")[:9], get("/4")[9:]
    )

    assert bodies(answers) == [b"GET /1 ", b"", b"GET /3 ", b"GET /4 "]


async def test_a_head_may_come_in_pieces_and_its_client_close_its_side(served: Served) -> None:
    head = get("/slowly")

    answers = await served.converse(head[:7], head[7:-2], head[-2:-1], head[-1:])

    assert bodies(answers) == [b"GET /slowly "]


async def test_empty_lines_before_a_request_are_passed_over(served: Served) -> None:
    # RFC 9112, section 2.2: clients that end a body with one are old, and not wrong.
    answers = await served.converse(b"\r\n" + get("/1") + b"\r\n", b"\r", b"\n" + get("/2"), b"\r\n")

    assert bodies(answers) == [b"GET /1 ", b"GET /2 "]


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
async def test_what_cannot_be_served_hears_why_and_that_this_is_the_end(
    served: Served, sent: bytes, status: int
) -> None:
    answer = await served.converse(sent)

    assert statuses(answer) == [status]
    assert status in {200, 500} or b"connection: close" in answer.lower()
    assert b"secret" not in answer
    assert statuses(await served.converse(get("/"))) == [200]


async def test_a_body_is_asked_for_where_the_client_waits_for_that(served: Served) -> None:
    head = get("/", "Content-Length: 2", "Expect: 100-Continue", method="POST")

    assert statuses(await served.converse(head, b"ab" + get("/"))) == [100, 200, 200]


async def test_who_was_not_asked_for_the_body_cannot_go_on(served: Served) -> None:
    answer = await served.converse(get("/unread", "Content-Length: 2") + b"ab" + get("/"))

    assert bodies(answer) == [b"GET /unread "]
    assert b"connection: close" in answer.lower()


@pytest.mark.parametrize("path", ["/short", "/short-at-once"])
async def test_a_body_that_ends_short_ends_with_fin_whatever_was_sent_ahead(
    served: Served, path: str
) -> None:
    # A reset would take from the client what it did not read yet.
    async with await served.connect() as stream:
        await stream.send_all(get(path) + get("/never-read") * 2_000)
        answer = b"".join([piece async for piece in stream])

    assert bodies(answer) == [b"ab"]
    assert b"Content-Length: 5\r\n" in answer


async def test_a_connection_carries_as_many_requests_as_there_are(served: Served) -> None:
    # nginx, for one, closes after a thousand.
    async with await served.connect() as stream:
        for _ in range(1_500):
            await stream.send_all(get("/"))
            assert bodies(await stream.receive_some()) == [b"GET / "]


async def test_who_offers_http_2_is_answered_in_http_1(served: Served) -> None:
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
async def test_who_asks_nothing_keeps_nobody_out(served: Served, says: bytes) -> None:
    async with AsyncExitStack() as stack:
        await fill(served, stack, 20, says)

        assert statuses(await served.converse(get("/"))) == [200]


async def test_one_who_is_served_keeps_the_place_and_one_too_many_hears_so(served: Served) -> None:
    async with AsyncExitStack() as stack:
        busy = await fill(served, stack, 4, get("/slow"))
        for _ in busy:
            await served.asked.acquire()

        assert statuses(await served.converse(get("/"))) == [503]

        served.may_answer.set()
        for stream in busy:
            assert statuses(await stream.receive_some()) == [200]


async def test_who_does_not_send_the_body_gives_the_place_to_another(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "STALL_GRACE", 0.0)
    async with AsyncExitStack() as stack:
        await fill(served, stack, 20, get("/", "Content-Length: 9", method="POST"))
        await trio.testing.wait_all_tasks_blocked(0.01)

        assert statuses(await served.converse(get("/"))) == [200]


async def test_who_does_not_read_gives_the_place_to_another(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "STALL_GRACE", 0.0)
    async with AsyncExitStack() as stack:
        for stream in await fill(served, stack, 4, get("/endless")):
            await stream.receive_some(1)  # it is being sent to
        await trio.testing.wait_all_tasks_blocked(0.01)

        assert statuses(await served.converse(get("/"))) == [200]


async def test_who_says_nothing_is_hung_up_on(served: Served) -> None:
    async with await served.connect() as stream:
        await stream.send_all(b"GET / HTT")
        with trio.fail_after(10):
            assert await stream.receive_some() == b""


async def test_a_drained_server_answers_what_was_asked_and_takes_no_more(served: Served) -> None:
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


async def test_a_drained_server_waits_for_an_answer_that_had_begun_and_not_for_another_request(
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


async def test_what_outlasts_the_drain_is_ended_by_fin(nursery: trio.Nursery) -> None:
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
