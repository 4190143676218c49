"""Reads a connection's round-trip time from the kernel, whose measurement CPU load does not distort."""

import socket
import struct
from contextlib import suppress
from typing import Final

import trio

_MIN_RTT: Final = struct.Struct("148xI")
"""`tcpi_min_rtt` in `struct tcp_info`, in microseconds."""

_UNMEASURED: Final = 0xFFFF_FFFF


def round_trip_of(sock: trio.socket.SocketType) -> float:
    """Return the connection's shortest round trip in seconds, or 0 if the kernel has timed none."""
    with suppress(OSError, struct.error):
        (microseconds,) = _MIN_RTT.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size))
        return 0.0 if microseconds == _UNMEASURED else float(microseconds) / 1e6
    return 0.0
