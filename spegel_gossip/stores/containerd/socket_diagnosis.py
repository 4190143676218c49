"""Explains why containerd's socket does not accept a connection."""

import socket
from pathlib import Path

from spegel_gossip.errors import Explanation
from spegel_gossip.util.paths import is_dir
from spegel_gossip.util.permissions import access_remedy


def diagnose_socket(address: Path) -> Explanation | None:
    """Return the cause and its remedy if containerd's socket rejects a connection, or else None.

    grpc only reports "failed to connect", without the cause.
    """
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
            probe.connect(str(address))
    except FileNotFoundError:
        if not is_dir(address.parent):
            return Explanation(
                f"{address.parent} does not exist",
                remedy="start containerd, or in a pod mount that directory",
            )
        return Explanation(
            f"{address} does not exist", remedy="start containerd, or correct --containerd-address"
        )
    except PermissionError:
        remedy = access_remedy(address, unless_root="run as root, or give this user access to the socket")
        return Explanation(f"permission denied on {address}", remedy=remedy)
    except ConnectionRefusedError:
        return Explanation(
            f"{address} refuses connections",
            remedy="start containerd, or check its log if it is already starting",
        )
    except OSError as exc:
        return Explanation(f"cannot connect to {address} ({exc})", remedy="check containerd's log")
    return None
