"""Routes the requests of the status port.

The kubelet and Prometheus poll every node all day, so their paths are handled here. The status page and the
JSON API are a Quart application, which is loaded only on the nodes where they are used.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import trio

from spegel_gossip.diagnostics.status.metrics import render_metrics
from spegel_gossip.net.http.connection import Exchange, Handler
from spegel_gossip.net.http.head import render_error
from spegel_gossip.net.http.probes import LIVE_HEADERS, PROBE_PATHS, respond_to_probe
from spegel_gossip.net.http.quart import QuartHandler
from spegel_gossip.util.health import HealthCheck

if TYPE_CHECKING:
    from quart_trio import QuartTrio

    from spegel_gossip.diagnostics.status.app import Snapshot


@asynccontextmanager
async def open_status_handler(
    *, health: HealthCheck, snapshots: Mapping[str, Snapshot], stopping: trio.Event | None = None
) -> AsyncIterator[Handler]:
    """Yield the status port's request handler. Setting `stopping` ends the status page's event streams."""

    def load_app() -> QuartTrio:
        from spegel_gossip.diagnostics.status.app import create_status_app

        return create_status_app(snapshots=snapshots, stopping=stopping)

    async def handle(exchange: Exchange) -> None:
        request = exchange.request
        if request.path not in PROBE_PATHS and request.path != "/metrics":
            await quart(exchange)
        elif request.method not in {"GET", "HEAD"}:
            headers = LIVE_HEADERS | {"Allow": "GET, HEAD", "Content-Type": "application/json"}
            await exchange.respond(405, headers, render_error("the status port is read-only: use GET"))
        elif request.path in PROBE_PATHS:
            await respond_to_probe(exchange, health)
        else:
            body, content_type = render_metrics(request.headers.get("accept", ""))
            await exchange.respond(200, LIVE_HEADERS | {"Content-Type": content_type}, body)

    async with trio.open_nursery() as nursery:
        quart = QuartHandler(load_app, nursery)
        yield handle
        nursery.cancel_scope.cancel()
