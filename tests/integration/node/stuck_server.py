"""A server under a quick watchdog. `GET /HOW` sends half a response, and then blocks the event loop."""

import ctypes
import os
import re
import signal
import sys
from pathlib import Path

import trio

from spegel_gossip.config.values import LogFormat
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.node import watchdog, watchdog_process
from spegel_gossip.node.listeners import reserve
from spegel_gossip.swim.address import Address

BLOCKERS = {
    "/read": lambda: os.read(0, 1),
    "/read-with-gil": lambda: ctypes.PyDLL(None).getchar(),
    "/compute-with-gil": lambda: re.match(r"(a+)+b", "a" * 36),
    "/stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
}


def rename_process(name):
    """Tells `gated_watchdog.py` whether the silence that follows is intended."""
    Path("/proc/self/comm").write_text(name)


async def get_stuck(exchange):
    await exchange.start(200, {}, content_length=8, first=b"half")
    rename_process("stuck")
    BLOCKERS[exchange.request.path]()
    rename_process("healthy")


class WatchedServer(HttpServer):
    is_watched = trio.Event()

    def sharing_sockets(self, share):
        self.is_watched.set()
        return super().sharing_sockets(share)


async def main(port, exit_timeout):
    watchdog.HEARTBEAT_INTERVAL, watchdog.RELEASE_TIMEOUT, watchdog.EXIT_TIMEOUT = (
        0.05,
        0.5,
        float(exit_timeout),
    )
    watchdog_process.__file__ = str(Path(__file__).with_name("gated_watchdog.py"))
    server = WatchedServer(reserve("", Address("127.0.0.1", int(port))), get_stuck)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watchdog.run_watchdog, [server], LogFormat.JSON)
        await server.is_watched.wait()
        await server.run()


trio.run(main, *sys.argv[1:])
