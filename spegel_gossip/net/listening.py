"""Opens the listening socket of an HTTP server, for a node and for `doctor`'s check of its ports."""

import socket

from spegel_gossip.net.http.server import BACKLOG
from spegel_gossip.swim.address import Address


def open_listener(address: Address) -> socket.socket:
    """Listen on a TCP address, or raise `OSError`."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    # Make `::` dual-stack. Without IPv6 support, the bind reports the error.
    is_dual_stack = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
    return socket.create_server(
        (address.host, address.port), family=family, backlog=BACKLOG, dualstack_ipv6=is_dual_stack
    )
