"""Finds the process of containerd by its socket, and reads its environment."""

import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

_CREDENTIALS: Final = struct.Struct("3i")


def environment_of(address: Path) -> dict[str, str] | None:
    """Return the environment variables of the containerd process, or None if they cannot be read."""
    with suppress(OSError):
        if (process := listening_process(address)) is not None:
            entries = (process / "environ").read_bytes().decode(errors="replace").split("\0")
            return dict(entry.split("=", 1) for entry in entries if "=" in entry)
    return None


def listening_process(address: Path) -> Path | None:
    """Return the /proc directory of the process listening on a socket; None if it is not visible."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        probe.connect(str(address))
        credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    number, _, _ = _CREDENTIALS.unpack(credentials)
    return Path(f"/proc/{number}") if number else None
