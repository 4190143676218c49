"""Forwards requests that are not performance-critical to a Quart application.

The application runs in a Hypercorn server on an internal Unix socket. `HttpServer` enforces the connection
limit and forwards only complete requests, so idle clients cannot tie up Hypercorn.
"""

from __future__ import annotations

import socket
from functools import partial

import httptools
import trio
from hypercorn.config import Config
from hypercorn.trio import serve
from hypercorn.typing import ASGIFramework
from quart import Response, jsonify
from quart_trio import QuartTrio

from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import render_request
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.util.health import HealthCheck


class QuartHandler:
    """A request handler that proxies to an ASGI application."""

    def __init__(self, app: ASGIFramework) -> None:
        self._app = app
        self._address = b""

    async def serve_through(
        self, server: HttpServer, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run `server` and this handler's Hypercorn backend. The backend stops when `server` does."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._run)
            await server.run(task_status=task_status)
            nursery.cancel_scope.cancel()

    async def _run(self, *, task_status: trio.TaskStatus[None]) -> None:
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind("")  # the kernel finds an abstract name, so there is no file to leave behind
            self._address = listener.getsockname()
            config = Config()
            config.bind = [f"fd://{listener.detach()}"]
            config.accesslog = config.errorlog = None
            config.include_server_header = False
            async with trio.open_nursery() as nursery:
                await nursery.start(partial(serve, self._app, config))
                task_status.started()

    async def __call__(self, exchange: Exchange) -> None:
        """Forward the request and stream the response, which may be endless.

        Only the method, target and Accept header are forwarded. The application is read-only and needs no
        body.
        """
        request = exchange.request
        fields = {"Host": "", "Accept": request.headers.get("accept", "")}
        raw_request = render_request(request.method, request.target, fields)
        response = _ResponseEnd(has_body=request.method != "HEAD")
        parser = httptools.HttpResponseParser(response)
        with exchange.cancel_on_disconnect() as waiting:
            async with await trio.open_unix_socket(self._address) as stream:
                await stream.send_all(raw_request)
                while not response.is_complete:
                    piece = await stream.receive_some()
                    if not piece:
                        return  # the application failed and has logged the error
                    parser.feed_data(piece)
                    await exchange.forward(piece, is_end=response.is_complete)
        if waiting.cancelled_caught:
            raise trio.BrokenResourceError("the client disconnected")


class _ResponseEnd:
    """httptools callbacks that detect the end of a response."""

    def __init__(self, *, has_body: bool) -> None:
        self.is_complete = False
        self._has_body = has_body

    def on_headers_complete(self) -> None:
        self.is_complete = not self._has_body

    def on_message_complete(self) -> None:
        self.is_complete = True


def add_probes(app: QuartTrio, health: HealthCheck) -> None:
    """Add the `/readyz` and `/livez` routes. `health` is called for each `/readyz` request."""

    @app.get("/readyz")
    async def readyz() -> tuple[Response, int]:
        current = health()
        return jsonify(
            ready=current.is_ready, reasons=list(current.reasons)
        ), 200 if current.is_ready else 503

    @app.get("/livez")
    async def livez() -> Response:
        return jsonify(live=True)
