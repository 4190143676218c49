"""The readiness notification of a `Type=notify` unit, as sd_notify(3) describes it."""

import os
import socket

import structlog

log = structlog.get_logger(__name__)


def notify_ready() -> None:
    """Let systemd start the units that are ordered after this one. Outside systemd, do nothing."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as link:
            link.sendto(b"READY=1", f"\0{address[1:]}" if address.startswith("@") else address)
    except OSError as exc:
        log.warning("cannot report readiness to systemd", socket=address, problem=str(exc))
