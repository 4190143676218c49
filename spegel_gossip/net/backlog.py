"""Measures TCP data that has reached this host, but that another process has not read yet.

A slow registry and a slow containerd give the same download rate. Only the slow containerd (a throttled disk,
a starved CPU) leaves megabytes in its sockets' receive queues. The mirror sees those queues only if it runs
in the host's network namespace.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.net.tcp_table import TABLES, tcp_sockets

SAMPLE_INTERVAL: Final = 0.25


class ReceiveBacklog:
    """Measures how much received TCP data other processes have not read, to detect a slow containerd."""

    def __init__(self) -> None:
        self.unread_bytes = 0
        """The number of bytes that other processes left unread in their TCP receive queues.

        Each queue contributes the smaller of its last two measurements. The value is 0 while sampling is off.
        """
        self._queues: dict[str, int] = {}
        self._active: set[str] = set()

    async def sample_while(self, is_needed: Callable[[], bool]) -> None:
        """Update `unread_bytes` periodically until `is_needed` returns False."""
        while is_needed():
            # Reading the socket table is slow on a host with many connections.
            self.add_sample(await trio.to_thread.run_sync(receive_queues, abandon_on_cancel=True))
            await trio.sleep(SAMPLE_INTERVAL)
        self.add_sample({})

    def add_sample(self, queues: dict[str, int]) -> None:
        """Update `unread_bytes` from `queues`, which maps each socket to its number of unread bytes.

        A socket is ignored until its number changes, because it may belong to an unrelated, stuck process.
        """
        before, self._queues = self._queues, queues
        standing = before.keys() & queues.keys()
        self._active = {name for name in standing if name in self._active or before[name] != queues[name]}
        self.unread_bytes = sum(min(before[name], queues[name]) for name in self._active)


def receive_queues() -> dict[str, int]:
    """Return the number of unread bytes in each outgoing TCP connection of other processes.

    The keys have the form `socket:[inode]`. Connections without unread data are omitted.
    """
    queues = {}
    for table in TABLES:
        server_ports = set()
        for sock in tcp_sockets(table):
            if sock.is_listening:
                server_ports.add(sock.local_port)
            elif sock.unread_bytes and sock.local_port not in server_ports:
                queues[sock.name] = sock.unread_bytes
    with suppress(OSError):
        for descriptor in Path("/proc/self/fd").iterdir():
            with suppress(OSError):  # closed meanwhile
                queues.pop(str(descriptor.readlink()), None)
    return queues
