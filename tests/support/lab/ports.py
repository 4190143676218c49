"""Allocates free loopback ports for child processes."""

import os
import socket
from itertools import cycle, islice

_RANGE = range(10_000, 29_000)
"""Below the ephemeral range, so that the kernel cannot assign a port between its selection and its use."""

# Concurrent test runs start at different offsets.
_ports = islice(cycle(_RANGE), os.getpid() * 1_009 % len(_RANGE), None)


def free_ports(count: int) -> list[int]:
    """Return `count` distinct ports that are free for both TCP and UDP."""
    return list(islice(filter(_is_free, _ports), count))


def free_port() -> int:
    """Return a port that is free for both TCP and UDP."""
    [port] = free_ports(1)
    return port


def _is_free(port: int) -> bool:
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        try:
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
