"""Reads the kernel's table of the TCP sockets in this network namespace."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

TABLES: Final = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))

_LISTEN_STATE: Final = "0A"


class TcpSocket(NamedTuple):
    name: str
    """`socket:[inode]`, as in the links under `/proc/PID/fd`."""
    local_port: int
    is_listening: bool
    unread_bytes: int


def tcp_sockets(table: Path) -> Iterator[TcpSocket]:
    """Yield the sockets in one of `TABLES`, the listening ones first. An unreadable table has none."""
    with suppress(OSError, ValueError):  # IPv6 may be disabled, and sandboxes emulate the table
        for line in table.read_text(encoding="ascii").splitlines()[1:]:
            _, local, _, state, queues, _, _, _, _, inode, *_ = line.split()
            port, unread = int(local.partition(":")[2], 16), int(queues.partition(":")[2], 16)
            yield TcpSocket(f"socket:[{inode}]", port, state == _LISTEN_STATE, unread)
