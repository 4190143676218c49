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

SAMPLE_INTERVAL: Final = 0.25

LISTEN_STATE: Final = "0A"


class ReceiveBacklog:
    """Measures how much received TCP data other processes have not read, to detect a slow containerd."""

    def __init__(self) -> None:
        self.unread_bytes = 0
        """The number of bytes that other processes left unread in their TCP receive queues.

        Each queue contributes the smaller of its last two measurements. The value is 0 while sampling is off.
        """
        self._is_sampling = False
        self._queues: dict[str, int] = {}
        self._active: set[str] = set()

    async def sample_while(self, is_needed: Callable[[], bool]) -> None:
        """Update `unread_bytes` periodically until `is_needed` returns False.

        Return immediately if another task is already doing so.
        """
        if self._is_sampling:
            return
        self._is_sampling = True
        try:
            while is_needed():
                # Reading the socket table is slow on a host with many connections.
                self.add_sample(await trio.to_thread.run_sync(receive_queues, abandon_on_cancel=True))
                await trio.sleep(SAMPLE_INTERVAL)
        finally:
            self.add_sample({})
            self._is_sampling = False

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
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError, ValueError):  # IPv6 may be disabled, and sandboxes emulate the table
            queues.update(_client_queues(Path(table).read_text(encoding="ascii")))
    with suppress(OSError):
        for descriptor in Path("/proc/self/fd").iterdir():
            with suppress(OSError):  # closed meanwhile
                queues.pop(str(descriptor.readlink()), None)
    return queues


def _client_queues(table: str) -> dict[str, int]:
    queues, server_ports = {}, set()
    for line in table.splitlines()[1:]:
        _, local, _, state, lengths, _, _, _, _, inode, *_ = line.split()
        port = local.partition(":")[2]
        if state == LISTEN_STATE:  # the kernel lists these first
            server_ports.add(port)
        elif port not in server_ports and (unread := int(lengths.partition(":")[2], 16)):
            queues[f"socket:[{inode}]"] = unread
    return queues
