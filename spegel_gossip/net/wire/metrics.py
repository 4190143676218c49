"""Metrics and rate-limited logging for peer traffic. Label values never come from a peer's input."""

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.util.series import start_at_zero

DATAGRAMS = Counter(
    "spegel_gossip_wire_datagrams",
    "UDP datagrams sent to peers or accepted from them.",
    ["kind", "direction"],
)
DATAGRAM_BYTES = Counter(
    "spegel_gossip_wire_datagram_bytes",
    "Bytes of the UDP datagrams sent to peers or accepted from them, without IP and UDP headers.",
    ["kind", "direction"],
)
DROPPED = Counter(
    "spegel_gossip_wire_datagrams_dropped",
    "Received datagrams that were dropped, by reason. The reason 'internal' indicates a bug.",
    ["reason"],
)
start_at_zero(
    DROPPED,
    reason=(
        "body",
        "cluster",
        "garbage",
        "internal",
        "key",
        "kind",
        "replay",
        "sealed",
        "socket",
        "source",
        "target",
        "unsealed",
        "version",
    ),
)
UNSENT = Counter(
    "spegel_gossip_wire_datagrams_unsent",
    "Datagrams that could not be sent, by reason.",
    ["reason"],
)
REQUESTS = Counter(
    "spegel_gossip_wire_requests",
    "Completed HTTP requests to or from peers, by status class, such as `2xx`.",
    ["direction", "status"],
)
REFUSED = Counter(
    "spegel_gossip_wire_requests_refused",
    "Incoming peer requests that were rejected, by reason.",
    ["reason"],
)
CLOCKS_CORRECTED = Counter(
    "spegel_gossip_wire_clocks_corrected",
    "Requests resent with an adjusted timestamp, because the peer's clock differed by more than 30 seconds.",
)
EVICTED = Counter(
    "spegel_gossip_wire_connections_displaced",
    "Idle or stalled peer connections closed because the connection limit was reached.",
)
CONNECTIONS = Gauge(
    "spegel_gossip_wire_connections",
    "Open TCP connections from peers.",
)

log = structlog.get_logger(__name__)

LOG_INTERVAL = 60.0
"""Minimum seconds between log lines for the same event."""


class RateLimitedLog:
    """Logs an event at most once a minute, with the number of suppressed occurrences."""

    def __init__(self, event: str) -> None:
        self._event = event
        self._next_log_at = 0.0
        self._suppressed = 0

    def __call__(self, **fields: object) -> None:
        """Log the event at debug level, unless it was logged within the last minute."""
        if self._may_log():
            log.debug(self._event, left_out=self._suppressed, **fields)
            self._suppressed = 0

    def failed(self, bug: Exception, **fields: object) -> None:
        """Log an unhandled exception with its traceback at error level, at most once a minute."""
        if self._may_log():
            log.error(self._event, left_out=self._suppressed, exc_info=bug, **fields)
            self._suppressed = 0

    def _may_log(self) -> bool:
        now = trio.current_time()
        if now < self._next_log_at:
            self._suppressed += 1
            return False
        self._next_log_at = now + LOG_INTERVAL
        return True
