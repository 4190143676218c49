"""The HTTP server that containerd uses as its registry mirror."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack

import structlog
import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.clients import (
    Client,
    ContainerdRelease,
    identify,
    is_lazy_probe,
    split_location,
    user_agent_of,
)
from spegel_gossip.endpoint.decline import Decliner, ask_again
from spegel_gossip.endpoint.hooks import Interceptor, PullPreparation
from spegel_gossip.endpoint.logins import TOKEN_PATH, Logins, is_download
from spegel_gossip.endpoint.mirror import Mirror
from spegel_gossip.endpoint.pause import PauseGate
from spegel_gossip.endpoint.reasons import DeclineReason
from spegel_gossip.endpoint.renewals import Renewals
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.endpoint.responses import (
    BlobBody,
    DeferredToRegistryError,
    Kind,
    MethodNotAllowedError,
    RegistryResponse,
    ResponseOutcome,
    error_response,
)
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.endpoint.tag_lists import TagsOf, tag_list_response
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.interfaces.routing import TagRouter
from spegel_gossip.interfaces.transfer import BlobFetcher
from spegel_gossip.ledger.downloads import Relay
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.http.probes import PROBE_PATHS, respond_to_probe
from spegel_gossip.net.http.server import Admits, HttpServer
from spegel_gossip.net.splice.delivery import EndReason
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.range import ByteRange, parse_range_header
from spegel_gossip.oci.reach import Reach
from spegel_gossip.oci.reference import DOCKER_HUB
from spegel_gossip.oci.request import (
    ApiRequest,
    BlobRequest,
    DistributionRequest,
    ManifestRequest,
    parse_request_untrusted,
)
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.util.health import HealthCheck

log = structlog.get_logger(__name__)

METHODS = frozenset({"GET", "HEAD"})

_KINDS = {ApiRequest: Kind.OTHER, BlobRequest: Kind.BLOB, ManifestRequest: Kind.MANIFEST}


class RegistryServer:
    def __init__(
        self,
        listener: socket.socket,
        *,
        store: ContentStore,
        router: TagRouter,
        fetcher: BlobFetcher,
        health: HealthCheck,
        filters: ContentFilter,
        config: RegistryConfig,
        pump: Pump,
        reach: Reach | None = None,
        resolver: Resolver | None = None,
        decliner: Decliner | None = None,
        renewals: Renewals | None = None,
        preparation: PullPreparation | None = None,
        interceptors: Sequence[Interceptor] = (),
        admits: Admits | None = None,
        tags_of: TagsOf | None = None,
        ledger: Ledger | None = None,
        store_client: Client = Client.RUNTIME,
        is_paused: Callable[[], bool] = lambda: False,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        """Create a server on the socket `listener`, which is closed when the server stops.

        `reach` records which digests belong to each repository. It is needed to apply image filters and
        `--repository-scope` to requests by digest.

        Pass `resolver` and `decliner` to run as a mirror. To run as a standalone registry, pass `tags_of`,
        which lists a repository's tags. `wall_clock` returns the cluster's Unix time.

        `ledger` records the requests of `store_client`, the kind of client that writes to `store`.
        """
        self._mirror = Mirror(
            store=store,
            router=router,
            fetcher=fetcher,
            filters=filters,
            config=config,
            reach=reach,
            resolver=resolver,
            renewals=renewals,
            store_client=store_client,
            wall_clock=wall_clock,
        )
        self._ledgers = {} if ledger is None else {store_client: ledger}
        self._preparation = preparation or PullPreparation()
        self._interceptors = interceptors
        self._health = health
        self._pump = pump
        self._gate = PauseGate(is_paused)
        self._is_mirror = resolver is not None
        self._logins = Logins(
            lambda name: resolver is not None and resolver.checks_login(name) and not is_paused()
        )
        self._decliner = decliner
        self._default_registry = config.default_registry
        self._tags_of = tags_of
        self.http = HttpServer(listener, self._serve, admits=admits, sheds_load=self._is_mirror)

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
        request, started_at = exchange.request, trio.current_time()
        method = request.method if request.method in METHODS else "other"
        client = identify(user_agent_of(request))
        if method != "other" and request.path in PROBE_PATHS:
            await respond_to_probe(exchange, self._health)
            return
        if self._is_mirror and request.path == TOKEN_PATH:
            await self._logins.issue_token(exchange)
            return
        response = None
        with exchange.cancel_on_disconnect():
            response = await self._respond(exchange, client, until_sent)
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
        ledger = self._ledgers.get(client) if method == "GET" else None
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

    async def _respond(self, exchange: Exchange, client: Client, until_sent: ExitStack) -> RegistryResponse:
        """Return the response to any request. An unexpected exception is logged and becomes a 500."""
        exchange.request, token = self._logins.take_token(exchange.request)
        request, kind, decliner = exchange.request, Kind.OTHER, self._decliner
        containerd = ContainerdRelease.of(user_agent_of(request))
        parsed: DistributionRequest | None = None
        try:
            if request.method not in METHODS:
                raise MethodNotAllowedError(f"method {request.method[:32]} is not allowed")  # noqa: TRY301
            if self._tags_of is not None:
                tag_list = await tag_list_response(
                    request, self._tags_of, default_registry=self._default_registry
                )
                if tag_list is not None:
                    return tag_list
            parsed, client = self._parse(request, client)
            kind = _KINDS[type(parsed)]
            if not isinstance(parsed, ApiRequest):
                for interceptor in self._interceptors:
                    if response := await interceptor.intercept(parsed, request):
                        return response
                if self._is_mirror and kind is Kind.BLOB and _is_lazy_probe(request):
                    return error_response(DeferredToRegistryError(DeclineReason.LAZY_LOADING), kind)
                if decliner and containerd and (response := decliner.follow_up(parsed, exchange)):
                    return response
                if containerd and token is None and (response := self._logins.challenge(parsed, request)):
                    return response
            login = self._logins.login_of(token) if request.method == "HEAD" or is_download(request) else None
            return await self._look_up(parsed, request, client, containerd, until_sent, login=login)
        except Exception as exc:
            response = error_response(exc, kind)
            if response.status == 500:
                log.exception("unhandled exception in request handler", path=request.path)
        is_miss = response.status in {404, 503}
        if decliner and containerd and is_miss and isinstance(parsed, ManifestRequest | BlobRequest):
            return await decliner.decline(response, parsed, exchange, containerd)
        return response

    async def _look_up(
        self,
        parsed: DistributionRequest,
        request: Request,
        client: Client,
        containerd: ContainerdRelease | None,
        until_sent: ExitStack,
        *,
        login: LoginIdentity | None,
    ) -> RegistryResponse:
        """Prepare for the request, and return the content. A miss raises an exception."""
        is_head = request.method == "HEAD"
        if containerd and is_head and isinstance(parsed, ManifestRequest):
            await self._preparation.settle_downloads(parsed.name)
        if client in self._ledgers and not isinstance(parsed, ApiRequest):
            _record(self._ledgers[client], parsed, request)
        self._gate.admit(parsed, client, is_head=is_head)
        until_sent.enter_context(self._gate.serving(parsed))
        if is_head and isinstance(parsed, ManifestRequest):
            await self._preparation.find_peers()
        if client is Client.RUNTIME and isinstance(parsed, BlobRequest):
            await self._preparation.protect_blob(parsed.digest)
        response = await self._mirror.respond(
            parsed,
            is_head=is_head,
            may_hang=containerd is not None and not containerd.has_response_timeout,
            range_header=request.headers.get("range"),
            client=client,
            login=login,
            ns=request.query().get("ns"),
        )
        self._gate.served(parsed, client, is_head=is_head)
        manifest = parsed.name.digest if isinstance(parsed, ManifestRequest) and not is_head else None
        if containerd and manifest and not await self._preparation.take_over_copy(manifest):
            return ask_again(request)
        return response

    def _parse(self, request: Request, client: Client) -> tuple[DistributionRequest, Client]:
        path, registry = request.path, request.query().get("ns")
        # Outside Docker Hub a repository may begin with a dotted name, which scripts can still request.
        is_ambiguous = client is Client.OTHER and self._default_registry != DOCKER_HUB
        if not registry and self._is_mirror and not is_ambiguous:
            path, registry = split_location(path)
            client = client.without_ns(has_location=registry is not None)
        return parse_request_untrusted(path, registry, default_registry=self._default_registry), client


def _record(ledger: Ledger, parsed: ManifestRequest | BlobRequest, request: Request) -> None:
    wanted = parse_range_header(request.headers.get("range"))
    start = 0 if wanted is None else wanted.start or 0
    ledger.requested(parsed, trio.current_time(), is_head=request.method == "HEAD", start=start)


def _open_relay(ledger: Ledger, response: RegistryResponse) -> Relay | None:
    digest, body = response.headers.get("Docker-Content-Digest"), response.body
    if digest is None or not body:
        return None
    part = body.part if isinstance(body, BlobBody) else ByteRange(0, len(body))
    return ledger.open_relay(Digest.parse(digest), part.start, part.stop)


def _is_lazy_probe(request: Request) -> bool:
    return is_lazy_probe(request.headers.get("range"), request.headers.get("user-agent", ""))
