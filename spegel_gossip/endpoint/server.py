"""The HTTP server of a mirror or a standalone registry. It sends their responses, and counts them."""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from typing import Protocol

import structlog
import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.clients import (
    Client,
    identify,
    user_agent_of,
)
from spegel_gossip.endpoint.responses import (
    BlobBody,
    Kind,
    MethodNotAllowedError,
    RegistryResponse,
    ResponseOutcome,
    error_response,
)
from spegel_gossip.ledger.downloads import Relay
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.http.probes import PROBE_PATHS, respond_to_probe
from spegel_gossip.net.http.server import Admits, HttpServer
from spegel_gossip.net.splice.delivery import EndReason
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.range import ByteRange
from spegel_gossip.oci.request import (
    ApiRequest,
    BlobRequest,
    DistributionRequest,
    ManifestRequest,
)
from spegel_gossip.util.health import HealthCheck

log = structlog.get_logger(__name__)

METHODS = frozenset({"GET", "HEAD"})

_KINDS = {ApiRequest: Kind.OTHER, BlobRequest: Kind.BLOB, ManifestRequest: Kind.MANIFEST}


class RegistryService(Protocol):
    """Chooses the responses: a `Mirror` or a `StandaloneRegistry`."""

    @property
    def sheds_load(self) -> bool:
        """Whether clients have a registry to fall back to, so that an overloaded server may refuse them."""

    @property
    def routes(self) -> Mapping[str, Callable[[Exchange], Awaitable[None]]]:
        """The handlers of paths outside the distribution API."""

    @property
    def ledgers(self) -> Mapping[Client, Ledger]:
        """Where to record the bytes that each kind of client is sent."""

    async def respond(self, exchange: Exchange, client: Client, until_sent: ExitStack) -> RegistryResponse:
        """Return the response to any request, even one that fails. The server closes `until_sent`."""


class RegistryServer:
    def __init__(
        self,
        listener: socket.socket,
        service: RegistryService,
        *,
        health: HealthCheck,
        pump: Pump,
        admits: Admits | None = None,
    ) -> None:
        """Create a server on the socket `listener`, which is closed when the server stops."""
        self._service = service
        self._health = health
        self._pump = pump
        self.http = HttpServer(listener, self._serve, admits=admits, sheds_load=service.sheds_load)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await self.http.run(task_status=task_status)

    async def drain(self) -> None:
        """Stop accepting requests, and wait for the active ones. The caller sets the timeout."""
        await self.http.drain()

    async def _serve(self, exchange: Exchange) -> None:
        with ExitStack() as until_sent:
            await self._handle(exchange, until_sent)

    async def _handle(self, exchange: Exchange, until_sent: ExitStack) -> None:
        """Respond to one HTTP request and record its metrics. Stop early if the client disconnects."""
        request = exchange.request
        started_at = trio.current_time()
        method = request.method if request.method in METHODS else "other"
        client = identify(user_agent_of(request))
        if method != "other" and request.path in PROBE_PATHS:
            await respond_to_probe(exchange, self._health)
            return
        if handler := self._service.routes.get(request.path):
            await handler(exchange)
            return
        response = None
        with exchange.cancel_on_disconnect():
            response = await self._service.respond(exchange, client, until_sent)
        if response is None:
            raise trio.BrokenResourceError("the client disconnected before the response was ready")
        counts = metrics.counts(response.kind.value, method, response.outcome.value)
        counts.requests.inc()
        counts.first_byte_seconds.observe(trio.current_time() - started_at)
        why = {} if response.declined is None else {"declined": response.declined.words()}
        log.debug("sending response", method=method, target=request.target, status=response.status, **why)
        # containerd splits a download into parallel ranges only if the response has a Content-Length. Its
        # later ranges cannot fall back to the registry, whereas a single stream can, at any offset.
        exchange.is_chunked = (client is Client.RUNTIME and response.status == 206) or not response.has_length
        # From here on, the pump detects a disconnect and reports the bytes sent.
        ledger = self._service.ledgers.get(client) if method == "GET" else None
        relay = None if ledger is None else _open_relay(ledger, response)
        sent = 0
        try:
            sent = await self._send(response, exchange)
        finally:
            if ledger is not None:
                ledger.close_relay(relay, sent, trio.current_time())
        counts.sent_bytes.inc(sent)

    async def _send(self, response: RegistryResponse, exchange: Exchange) -> int:
        """Send a response, and return the number of content bytes sent, which excludes error bodies."""
        if isinstance(response.body, BlobBody):
            return await self._send_blob(response, response.body, exchange)
        if response.outcome is ResponseOutcome.YIELDED and not response.body:
            # The promised body never follows, so containerd repeats the request.
            await exchange.start(response.status, response.headers, content_length=1)
            return 0
        await exchange.respond(response.status, response.headers, response.body, reason=response.reason)
        return len(response.body) if response.status == 200 and exchange.request.method != "HEAD" else 0

    async def _send_blob(self, response: RegistryResponse, body: BlobBody, exchange: Exchange) -> int:
        delivery = await self._pump.respond(
            exchange, response.status, response.headers, body.source, body.part, permit=exchange.permit
        )
        metrics.DELIVERIES.labels(delivery.ending.value).inc()
        if not delivery.is_complete:
            # Clients disconnect whenever a pull is cancelled.
            write = log.debug if delivery.ending is EndReason.CLIENT_GONE else log.info
            write(
                "blob response ended before all bytes were sent",
                path=exchange.request.path,
                ending=delivery.ending.value,
                sent=delivery.moved,
                detail=delivery.detail,
            )
        return delivery.moved


def check_method(request: Request) -> None:
    if request.method not in METHODS:
        raise MethodNotAllowedError(f"method {request.method[:32]} is not allowed")


def failure_response(
    failure: Exception, request: Request, parsed: DistributionRequest | None
) -> RegistryResponse:
    """Return the response for an exception. An unexpected one is logged, and becomes a 500."""
    response = error_response(failure, Kind.OTHER if parsed is None else _KINDS[type(parsed)])
    if response.status == 500:
        log.error("unhandled exception in request handler", path=request.path, exc_info=failure)
    return response


def _open_relay(ledger: Ledger, response: RegistryResponse) -> Relay | None:
    digest = response.headers.get("Docker-Content-Digest")
    body = response.body
    if digest is None or not body:
        return None
    part = body.part if isinstance(body, BlobBody) else ByteRange(0, len(body))
    return ledger.open_relay(Digest.parse(digest), part.start, part.stop)
