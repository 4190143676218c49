"""Reads a mirror's status page and API, which only a Unix socket in its state directory serves."""

import http.client
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from pathlib import Path

import trio

from lab.process import WAIT_TIMEOUT
from spegel_gossip.cli.demo.page import forward_page


def read_page(state: Path, path: str) -> tuple[int, bytes]:
    """Return the status and the body. Raises OSError if the mirror is unreachable."""
    with closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(WAIT_TIMEOUT)
        connection.sock.connect(str(state / "page.sock"))
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()


@contextmanager
def forwarded_page(state: Path) -> Iterator[str]:
    """Yield a URL of the page for a browser, in the caller's network namespace."""
    started: Future[tuple[int, trio.lowlevel.TrioToken, trio.CancelScope]] = Future()

    async def forward() -> None:
        async with trio.open_nursery() as nursery:
            port = await nursery.start(forward_page, "127.0.0.1", state / "page.sock")
            started.set_result((port, trio.lowlevel.current_trio_token(), nursery.cancel_scope))

    thread = threading.Thread(target=trio.run, args=[forward])
    thread.start()
    port, token, scope = started.result(WAIT_TIMEOUT)
    try:
        yield f"http://127.0.0.1:{port}/"
    finally:
        token.run_sync_soon(scope.cancel)
        thread.join()
