"""The endpoint that containerd uses as its mirror: content by the server itself, the rest by Quart."""

from __future__ import annotations

import socket
import time
from collections.abc import Awaitable, Callable

import structlog
import trio
from quart_trio import QuartTrio

from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.http.quart import QuartHandler, add_probes
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.net.splice.delivery import Ending
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reach import Reach
from spegel_gossip.oci.request import (
    ApiRequest,
    BlobRequest,
    DistributionRequest,
    ManifestRequest,
    parse_request_untrusted,
)
from spegel_gossip.registry import metrics
from spegel_gossip.registry.answers import (
    AnswerOutcome,
    BlobBody,
    Kind,
    MethodNotAllowedError,
    RegistryAnswer,
    answer_failure,
)
from spegel_gossip.registry.clients import Client, identify, split_location
from spegel_gossip.registry.mirror import Mirror
from spegel_gossip.registry.resolve.resolver import Resolver
from spegel_gossip.registry.rules import RegistryConfig
from spegel_gossip.registry.tag_lists import TagsOf, answer_tag_list
from spegel_gossip.routing.interface import Router
from spegel_gossip.stores.content import ContentStore
from spegel_gossip.transfer.interface import BlobFetcher
from spegel_gossip.util.health import HealthCheck

log = structlog.get_logger(__name__)

METHODS = frozenset({"GET", "HEAD"})
QUART_PATHS = frozenset({"/readyz", "/livez"})
"""What a registry answers that is no content."""

_KINDS = {ApiRequest: Kind.OTHER, BlobRequest: Kind.BLOB, ManifestRequest: Kind.MANIFEST}


class RegistryServer:
    """The registry of one node."""

    def __init__(
        self,
        listener: socket.socket,
        *,
        store: ContentStore,
        router: Router,
        fetcher: BlobFetcher,
        health: HealthCheck,
        filters: ContentFilter,
        config: RegistryConfig,
        pump: Pump,
        reach: Reach | None = None,
        resolver: Resolver | None = None,
        tags_of: TagsOf | None = None,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        """Build the registry.

        Args:
            listener: listening; closed when the server ends
            store: what this node holds
            router: who else has what
            fetcher: gets it from them
            health: asked anew for each `/readyz`
            filters: what is not served
            config: the operator's choices
            pump: the process's one
            reach: told what requests lead to, where filters or scopes need to know it
            resolver: resolves names for container runtimes; None where this server is the registry
            tags_of: the tags of a repository, where all of them are known: a mirror lists none
            wall_clock: unix seconds, to judge the age of a tag's observation
        """
        self._mirror = Mirror(
            store=store,
            router=router,
            fetcher=fetcher,
            filters=filters,
            config=config,
            reach=reach,
            resolver=resolver,
            wall_clock=wall_clock,
        )
        self.on_runtime_request: Callable[[DistributionRequest, str], None] = lambda _request, _method: None
        self.observers = self._mirror.observers
        self.before_blob: Callable[[Digest], Awaitable[None]] | None = None
        """Awaited before each response to a runtime's blob request, including a 404."""
        probes = QuartTrio(__name__, static_folder=None)
        add_probes(probes, health)
        self._quart = QuartHandler(probes)
        self._pump = pump
        self._is_mirror = resolver is not None
        self._default_registry = config.default_registry
        self._tags_of = tags_of
        self._server = HttpServer(listener, self._serve)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled, or until drained."""
        await self._quart.serve_through(self._server, task_status=task_status)

    async def drain(self) -> None:
        """Take no new request, and return when those under way are answered; the caller bounds the wait."""
        await self._server.drain()

    async def _serve(self, exchange: Exchange) -> None:
        """Answer one request; stop looking for an answer when the client is gone."""
        request, begun_at = exchange.request, trio.current_time()
        method = request.method if request.method in METHODS else "other"
        client = identify(request.headers.get("user-agent", ""))
        is_cacheable = method != "other" and client is Client.OTHER
        answer = self._mirror.answer_again(request.target) if is_cacheable else None
        if answer is None:
            if method != "other" and request.path in QUART_PATHS:
                await self._quart(exchange)
                return
            with exchange.while_client_waits():
                answer = await self._answer(request, client)
            if answer is None:
                raise trio.BrokenResourceError("the client left while its answer was looked for")
        counts = metrics.counts(answer.kind.value, method, answer.outcome.value)
        counts.requests.inc()
        counts.first_byte_seconds.observe(trio.current_time() - begun_at)
        log.debug("answered", method=method, target=request.target, status=answer.status)
        # containerd splits a download into parallel ranges only if the response has a Content-Length. Its
        # later ranges cannot fall back to the registry, whereas a single stream can, at any offset.
        exchange.is_chunked = client is Client.RUNTIME and answer.status == 206
        # From here on it is the sender who finds out that the client left, and says how much went out.
        if isinstance(answer.body, BlobBody):
            counts.sent_bytes.inc(await self._send_blob(answer, answer.body, exchange))
            return
        if answer.outcome is AnswerOutcome.YIELDED:
            # None of the bytes that it promises follow, so containerd asks again.
            await exchange.start(answer.status, answer.headers, content_length=1)
            return
        await exchange.answer(answer.status, answer.headers, answer.body, reason=answer.reason)
        if answer.status == 200 and method != "HEAD":  # an error's text is no content
            counts.sent_bytes.inc(len(answer.body))

    async def _send_blob(self, answer: RegistryAnswer, body: BlobBody, exchange: Exchange) -> int:
        """Send an answer, and return how many bytes of its body went out."""
        delivery = await self._pump.answer(
            exchange, answer.status, answer.headers, body.source, body.part, place=exchange.place
        )
        metrics.DELIVERIES.labels(delivery.ending.value).inc()
        if not delivery.is_complete:
            # A client that closes early is normal: containerd's ranged reads do.
            write = log.debug if delivery.ending is Ending.CLIENT_GONE else log.info
            write(
                "blob cut short",
                path=exchange.request.path,
                ending=delivery.ending.value,
                sent=delivery.moved,
                detail=delivery.detail,
            )
        return delivery.moved

    async def _answer(self, request: Request, client: Client) -> RegistryAnswer:
        """Return an answer to whatever was asked. This is where a bug becomes a logged 500."""
        kind = Kind.OTHER
        try:
            if request.method not in METHODS:
                raise MethodNotAllowedError(request.method[:32])  # noqa: TRY301
            if self._tags_of is not None:
                tag_list = await answer_tag_list(
                    request, self._tags_of, default_registry=self._default_registry
                )
                if tag_list is not None:
                    return tag_list
            path, registry = request.path, request.query().get("ns")
            if not registry and self._is_mirror:
                path, registry = split_location(path)
                client = client.without_ns(has_location=registry is not None)
            asked = parse_request_untrusted(path, registry, default_registry=self._default_registry)
            kind = _KINDS[type(asked)]
            if client is Client.RUNTIME:
                self.on_runtime_request(asked, request.method)
            if client is Client.RUNTIME and isinstance(asked, BlobRequest) and self.before_blob is not None:
                await self.before_blob(asked.digest)
            answer = await self._mirror.answer(
                asked,
                is_head=request.method == "HEAD",
                range_header=request.headers.get("range"),
                client=client,
            )
        except Exception as exc:
            answer = answer_failure(exc, kind)
            if answer.status == 500:
                log.exception("a request failed by a bug", path=request.path)
        else:
            if client is Client.OTHER:
                self._mirror.keep_answer(request.target, asked, answer)
        return answer
