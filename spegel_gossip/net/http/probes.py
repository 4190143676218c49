"""The readiness and liveness probes, which the registry port and the status port both serve."""

import json
from typing import Final

from quart import Response

from spegel_gossip.util.health import Health

PROBE_PATHS: Final = frozenset({"/livez", "/readyz"})
"""These name no image, so any client may request them."""

LIVE_HEADERS: Final = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
"""The headers of every response that shows the node's current state."""


def liveness_response() -> Response:
    return _response(200, {"live": True})


def readiness_response(health: Health) -> Response:
    return _response(200 if health.is_ready else 503, {"ready": health.is_ready, "reasons": health.reasons})


def _response(status: int, body: dict[str, object]) -> Response:
    text = json.dumps(body, separators=(",", ":")) + "\n"
    return Response(text, status, LIVE_HEADERS, content_type="application/json")
