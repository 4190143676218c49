"""Serves the status page, the metrics and the health probes on each status address."""

from __future__ import annotations

from contextlib import ExitStack

import trio
from hypercorn.typing import ASGIFramework

from spegel_gossip.net.http.quart import QuartHandler
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.node.assembly import Parts


class StatusServers:
    def __init__(self, parts: Parts, app: ASGIFramework) -> None:
        self._parts = parts
        self._quart = QuartHandler(app)
        self._unused = parts.status_listeners
        self._servers: list[HttpServer] = []

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled or drained. That closes the listeners, so a later run binds new ones."""
        listeners = self._unused or self._parts.machine.listen_for_status(self._parts.config)
        self._unused = ()
        with ExitStack() as stack:
            self._servers = [HttpServer(stack.enter_context(one), self._quart) for one in listeners]
            stack.callback(self._servers.clear)
            async with trio.open_nursery() as nursery:
                await nursery.start(self._quart.serve_through, self._servers[0])
                for server in self._servers[1:]:
                    await nursery.start(server.run)
                task_status.started()

    async def drain(self) -> None:
        async with trio.open_nursery() as nursery:
            for server in self._servers:
                nursery.start_soon(server.drain)
