"""Finds out from the kernel what holds a port in this network namespace, and what may take one."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from spegel_gossip.errors import Explanation

_TABLES: Final = ("tcp", "tcp6", "udp", "udp6")

_SETTINGS: Final = Path("/proc/sys/net/ipv4")
"""The settings for local ports apply to IPv6 too."""


class LocalSocket(NamedTuple):
    name: str
    """`socket:[inode]`, as in the links under `/proc/PID/fd`."""

    is_tcp: bool
    is_connected: bool


def sockets_at(port: int) -> Iterator[LocalSocket]:
    """Yield the TCP and UDP sockets with a local port, including closed connections that still linger."""
    for table in _TABLES:
        with suppress(OSError, ValueError):  # IPv6 may be disabled, and sandboxes emulate the table
            for line in Path("/proc/net", table).read_text(encoding="ascii").splitlines()[1:]:
                _, local, remote, _, _, _, _, _, _, inode, *_ = line.split()
                if local.endswith(f":{port:04X}"):
                    is_connected = not remote.endswith(":0000")
                    yield LocalSocket(f"socket:[{inode}]", table.startswith("tcp"), is_connected)


def ephemeral_among(ports: Iterable[int]) -> list[int]:
    """Return the ports that the kernel may give to any outgoing connection as its source port."""
    try:
        low, high = map(int, (_SETTINGS / "ip_local_port_range").read_text().split())
        spans = [[int(end) for end in span.split("-")] for span in _reserved()]
    except OSError, ValueError:
        return []
    return sorted(
        port
        for port in set(ports)
        if low <= port <= high and not any(span[0] <= port <= span[-1] for span in spans)
    )


def _reserved() -> list[str]:
    """Return the reserved ports, each as a number or as a range such as 8000-8010."""
    return (_SETTINGS / "ip_local_reserved_ports").read_text().replace(",", " ").split()


def how_to_reserve(ports: Iterable[int]) -> str:
    """Return the remedy for ephemeral ports. Its value keeps those that are reserved already."""
    value = ",".join([*_reserved(), *map(str, ports)])
    return (
        f"run `sysctl -w net.ipv4.ip_local_reserved_ports={value}` on the node, "
        "and save that setting in /etc/sysctl.d/zz-spegel-gossip.conf"
    )


def explain_taken(port: int) -> Explanation | None:
    """Return the cause and the remedy for a port that is in use by a client, or None if a server has it."""
    holders = list(sockets_at(port))
    unconnected = [one for one in holders if not one.is_connected]
    is_ephemeral = bool(ephemeral_among([port]))
    # A UDP client that has not connected its socket looks like a server.
    if any(one.is_tcp or not is_ephemeral for one in unconnected) or not (holders or is_ephemeral):
        return None
    holder = "another program's UDP socket" if unconnected else "an outgoing connection"
    release = f"close it or wait until it ends (see `ss -tuanp sport = :{port}`)"
    if unconnected:
        release += ", or choose another port"
    if is_ephemeral:
        return Explanation(
            f"{holder} holds the port, which is in ip_local_port_range",
            f"{how_to_reserve([port])}; {release}",
        )
    return Explanation(
        f"{holder} holds the port", f"{release}, because ip_local_reserved_ports affects only new connections"
    )
