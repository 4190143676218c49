"""What the two peer sockets tell of their traffic. No metric's label takes a value that a peer can choose."""

from __future__ import annotations

import structlog
import trio
from prometheus_client import Counter, Gauge

DATAGRAMS = Counter(
    "spegel_gossip_wire_datagrams",
    "Datagrams that were sent, or received and accepted.",
    ["kind", "direction"],
)
DATAGRAM_BYTES = Counter(
    "spegel_gossip_wire_datagram_bytes",
    "Bytes of datagrams that were sent, or received and accepted, without IP and UDP headers.",
    ["kind", "direction"],
)
DROPPED = Counter(
    "spegel_gossip_wire_datagrams_dropped",
    "Datagrams that arrived and were dropped: not ours, damaged, replayed; or, as internal, by a bug.",
    ["reason"],
)
UNSENT = Counter(
    "spegel_gossip_wire_datagrams_unsent",
    "Datagrams that the kernel would not take.",
    ["reason"],
)
REQUESTS = Counter(
    "spegel_gossip_wire_requests",
    "Requests between peers that were answered, by the answer's class.",
    ["direction", "status"],
)
REFUSED = Counter(
    "spegel_gossip_wire_requests_refused",
    "Requests that arrived and were not served: 401 and 403 answers, garbage, full tables.",
    ["reason"],
)
CLOCKS_CORRECTED = Counter(
    "spegel_gossip_wire_clocks_corrected",
    "Times that another member's clock was found more than half a minute off ours, and allowed for.",
)
DISPLACED = Counter(
    "spegel_gossip_wire_connections_displaced",
    "Connections on which nothing was asked that were closed to make room for a new one.",
)
CONNECTIONS = Gauge(
    "spegel_gossip_wire_connections",
    "TCP connections from peers that are open now.",
)

log = structlog.get_logger(__name__)

QUIET_INTERVAL = 60.0
"""Seconds between two lines; what happens in between is counted only."""


class QuietLog:
    """Logs one event at most once a minute, with the number left out since."""

    def __init__(self, event: str) -> None:
        self._event = event
        self._silent_until_at = 0.0
        self._left_out = 0

    def __call__(self, **facts: object) -> None:
        """Log at debug, or count what was not logged."""
        if self._may_speak():
            log.debug(self._event, left_out=self._left_out, **facts)
            self._left_out = 0

    def failed(self, bug: Exception, **facts: object) -> None:
        """Log a bug of ours at error, with its traceback, or count it."""
        if self._may_speak():
            log.error(self._event, left_out=self._left_out, exc_info=bug, **facts)
            self._left_out = 0

    def _may_speak(self) -> bool:
        now = trio.current_time()
        if now < self._silent_until_at:
            self._left_out += 1
            return False
        self._silent_until_at = now + QUIET_INTERVAL
        return True
