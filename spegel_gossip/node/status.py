"""Serves the metrics and the health probes on each status address."""

from contextlib import ExitStack
from functools import partial

import trio

from spegel_gossip.diagnostics.status.server import serve_status
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.node.assembly import Parts


class StatusServers:
    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._unused = parts.status_listeners
        self._servers: list[HttpServer] = []

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled or drained. That closes the listeners, so a later run binds new ones."""
        listeners = self._unused or self._parts.machine.listen_for_status(self._parts.config)
        self._unused = ()
        handler = partial(serve_status, health=self._parts.readiness.check)
        with ExitStack() as stack:
            stack.callback(self._servers.clear)
            async with trio.open_nursery() as nursery:
                self._servers += [HttpServer(stack.enter_context(one), handler) for one in listeners]
                for server in self._servers:
                    await nursery.start(server.run)
                task_status.started()

    async def drain(self) -> None:
        async with trio.open_nursery() as nursery:
            for server in self._servers:
                nursery.start_soon(server.drain)
