"""Quart on Hypercorn behind the server: for people, and for machines that are not in a hurry.

Hypercorn runs as it comes, on a socket that only this process asks. What reaches it are whole
requests of connections that have a place, so nobody can keep others from it by saying nothing.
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
    """Has requests answered by an application."""

    def __init__(self, app: ASGIFramework) -> None:
        """Take the application."""
        self._app = app
        self._address = b""

    async def serve_through(
        self, server: HttpServer, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run Hypercorn for as long as the server in front of it runs."""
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
        """Ask the application, and pass its answer on as it comes: some have no end.

        It hears no more of a request than it goes by. Nothing can be changed from here, so no body is read.
        """
        request = exchange.request
        fields = {"Host": "", "Accept": request.headers.get("accept", "")}
        asked = render_request(request.method, request.target, fields)
        answer = _Answer(has_body=request.method != "HEAD")
        parser = httptools.HttpResponseParser(answer)
        with exchange.while_client_waits() as waiting:
            async with await trio.open_unix_socket(self._address) as stream:
                await stream.send_all(asked)
                while not answer.is_whole:
                    piece = await stream.receive_some()
                    if not piece:
                        return  # it failed, and its log says why
                    parser.feed_data(piece)
                    await exchange.pass_on(piece, is_end=answer.is_whole)
        if waiting.cancelled_caught:
            raise trio.BrokenResourceError("the client left")


class _Answer:
    """Finds the end of an answer; httptools calls back."""

    def __init__(self, *, has_body: bool) -> None:
        self.is_whole = False
        self._has_body = has_body

    def on_headers_complete(self) -> None:
        self.is_whole = not self._has_body

    def on_message_complete(self) -> None:
        self.is_whole = True


def add_probes(app: QuartTrio, health: HealthCheck) -> None:
    """Have an application answer Kubernetes' probes; `health` is asked anew for each `/readyz`."""

    @app.get("/readyz")
    async def readyz() -> tuple[Response, int]:
        current = health()
        return jsonify(
            ready=current.is_ready, reasons=list(current.reasons)
        ), 200 if current.is_ready else 503

    @app.get("/livez")
    async def livez() -> Response:
        return jsonify(live=True)
