"""Forwards requests that are not performance-critical to a Quart application.

The application runs in a Hypercorn server on an internal Unix socket. `HttpServer` enforces the connection
limit and forwards only complete requests, so idle clients cannot tie up Hypercorn. Every process in the
network namespace can connect to that socket, so the application serves only requests with the proxy's secret.
"""

import secrets
import socket
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

import httptools
import trio
from hypercorn.config import Config
from hypercorn.typing import ASGIFramework
lazy from hypercorn.trio import serve

from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import render_request

_SECRET_HEADER: Final = "proxy-secret"  # noqa: S105 - a name


class HypercornProxy:
    """A request handler that proxies to an ASGI application."""

    def __init__(self, create_app: Callable[[], ASGIFramework], nursery: trio.Nursery) -> None:
        """The first request calls `create_app`, and starts Hypercorn in `nursery`."""
        self._create_app = create_app
        self._nursery = nursery
        self._starting = trio.Lock()
        self._address = b""
        self._secret = secrets.token_hex(16)

    async def _connect(self) -> trio.SocketStream:
        async with self._starting:
            if not self._address:
                self._address = await self._nursery.start(_serve, _guarded(self._create_app(), self._secret))
        return await trio.open_unix_socket(self._address)

    async def __call__(self, exchange: Exchange) -> None:
        """Forward the request and stream the response, which may be endless.

        Only the method, target and Accept header are forwarded. The application is read-only and needs no
        body.
        """
        request = exchange.request
        fields = {"Host": "", "Accept": request.headers.get("accept", ""), _SECRET_HEADER: self._secret}
        raw_request = render_request(request.method, request.target, fields)
        response = _ResponseEnd(has_body=request.method != "HEAD")
        parser = httptools.HttpResponseParser(response)
        with exchange.cancel_on_disconnect() as waiting:
            async with await self._connect() as stream:
                await stream.send_all(raw_request)
                while not response.is_complete:
                    piece = await stream.receive_some()
                    if not piece:
                        return  # the application failed and has logged the error
                    parser.feed_data(piece)
                    await exchange.forward(piece, is_end=response.is_complete)
        if waiting.cancelled_caught:
            raise trio.BrokenResourceError("the client disconnected")


def _guarded(app: ASGIFramework, secret: str) -> ASGIFramework:
    async def call(scope: Any, receive: Any, send: Any) -> None:  # noqa: ANN401 - ASGI
        offered = dict(scope.get("headers", ())).get(_SECRET_HEADER.encode(), b"")
        if scope["type"] == "lifespan" or secrets.compare_digest(offered, secret.encode()):
            await app(scope, receive, send)
        elif scope["type"] == "http":
            await send({"type": "http.response.start", "status": 403, "headers": []})
            await send({"type": "http.response.body"})

    return cast("ASGIFramework", call)


async def _serve(app: ASGIFramework, *, task_status: trio.TaskStatus[bytes]) -> None:
    """Run Hypercorn, and report the address of its socket."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("")  # the kernel finds an abstract name, so there is no file to leave behind
        address = listener.getsockname()
        config = Config()
        config.bind = [f"fd://{listener.detach()}"]
        config.accesslog = config.errorlog = None
        config.include_server_header = False
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(serve, app, config))
            task_status.started(address)


class _ResponseEnd:
    """httptools callbacks that detect the end of a response."""

    def __init__(self, *, has_body: bool) -> None:
        self.is_complete = False
        self._has_body = has_body

    def on_headers_complete(self) -> None:
        self.is_complete = not self._has_body

    def on_message_complete(self) -> None:
        self.is_complete = True
