"""The readiness and liveness probes, which the registry port and the status port both serve."""

from __future__ import annotations

import json
from typing import Final

from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.util.health import HealthCheck

PROBE_PATHS: Final = frozenset({"/readyz", "/livez"})

LIVE_HEADERS: Final = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
"""The headers of every response that shows the node's current state."""


async def respond_to_probe(exchange: Exchange, health: HealthCheck) -> None:
    """Respond to a GET or HEAD request for one of `PROBE_PATHS`."""
    status = 200
    body: dict[str, object] = {"live": True}
    if exchange.request.path == "/readyz":
        current = health()
        status = 200 if current.is_ready else 503
        body = {"ready": current.is_ready, "reasons": current.reasons}
    text = json.dumps(body, separators=(",", ":")) + "\n"
    await exchange.respond(status, LIVE_HEADERS | {"Content-Type": "application/json"}, text.encode())
