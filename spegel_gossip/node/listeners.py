"""Binds the registry and status ports before any component starts."""

import errno
import ipaddress
import os
import resource
import socket
from collections.abc import Iterator

import structlog

from spegel_gossip.config import NodeConfig
from spegel_gossip.errors import ConfigError
from spegel_gossip.net.listening import open_listener
from spegel_gossip.net.ports import explain_taken
from spegel_gossip.swim.address import Address

log = structlog.get_logger(__name__)

MAX_FILES = 65_536

_REMEDIES = {
    errno.EADDRINUSE: "stop the process that uses this port, or choose another port",
    errno.EADDRNOTAVAIL: "use an address of this node",
    errno.EACCES: "choose a port above 1023, or give the mirror the capability NET_BIND_SERVICE",
}


def listen(flag: str, address: Address) -> socket.socket:
    """Return a non-blocking listening socket.

    Raises:
        ConfigError: the address cannot be bound. The message names `flag`.
    """
    try:
        listener = open_listener(address)
    except OSError as exc:
        remedy = _REMEDIES.get(exc.errno or 0, "choose another address")
        if exc.errno == errno.EADDRINUSE:
            remedy = str(explain_taken(address.port) or remedy)
        why = os.strerror(exc.errno or 0)
        raise ConfigError(f"{flag}: cannot listen on {address} ({why}); {remedy}") from exc
    listener.setblocking(False)
    return listener


def reserve(flag: str, address: Address) -> socket.socket:
    """Like `listen`, but refuse connections until a server runs, so that a hung start holds up no pull."""
    listener = listen(flag, address)
    listener.shutdown(socket.SHUT_RDWR)
    return listener


def listen_for_status(config: NodeConfig) -> Iterator[socket.socket]:
    """Yield the listener of `--status-listen`, and that of `--status-loopback` if it adds an address."""
    address = config.status_listen
    yield listen("--status-listen", address)
    loopback = Address("127.0.0.1", address.port)
    is_covered = address == loopback or ipaddress.ip_address(address.host).is_unspecified
    if config.status_loopback and not is_covered:
        try:
            yield listen("--status-loopback", loopback)
        except ConfigError as exc:
            # Only port forwarding needs this listener, so the mirror starts without it.
            log.warning(
                "cannot serve the status port on 127.0.0.1, so port forwarding to it will not work",
                problem=str(exc),
            )


def raise_open_file_limit() -> None:
    """Raise the open-file limit, because the node may hold more connections than the usual limit of 1,024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
