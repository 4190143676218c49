"""A server whose clients have another host closes connections that it cannot serve."""

import pytest
import trio

from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.util.resources import run_in_thread


@pytest.fixture
async def get(nursery):
    async def handle(exchange):
        await exchange.start(200, {}, content_length=8, first=b"half")
        if exchange.request.path == "/bug":
            raise KeyError("bug")
        await run_in_thread(int)

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    await nursery.start(HttpServer(listener.socket, handle, sheds_load=True).run)

    async def get(path):
        async with await trio.open_tcp_stream(*listener.socket.getsockname()) as stream:
            await stream.send_all(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            return b"".join([piece async for piece in stream])[-4:]

    return get


async def test_a_request_that_failed_in_mid_response_is_not_attempted_again(get):
    assert [await get(path) for path in ("/bug", "/bug", "/other")] == [b"half", b"", b"half"]


async def test_without_threads_requests_end_and_background_work_waits(get, monkeypatch):
    async def refuse(*_arguments, **_options):
        raise RuntimeError("can't start new thread")

    done = []
    monkeypatch.setattr(trio.to_thread, "run_sync", refuse)
    async with trio.open_nursery() as background:
        background.start_soon(run_in_thread, done.append, "work")
        assert [await get("/") for _ in range(2)] == [b"half", b""]
        monkeypatch.undo()
    assert done == ["work"]
