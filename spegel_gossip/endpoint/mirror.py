"""Takes a request through the mirror: test pulls, logins, the pause, and then the search for its content.

`server.py` sends the response. After any miss, containerd falls back to the registry.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack

import trio

from spegel_gossip.endpoint.clients import (
    Client,
    ContainerdRelease,
    is_lazy_probe,
    split_location,
    user_agent_of,
)
from spegel_gossip.endpoint.content import ContentFinder
from spegel_gossip.endpoint.decline import Decliner, ask_again
from spegel_gossip.endpoint.hooks import Interceptor, PullPreparation
from spegel_gossip.endpoint.logins import TOKEN_PATH, Logins, is_download
from spegel_gossip.endpoint.pause import PauseGate
from spegel_gossip.endpoint.reasons import DeclineReason
from spegel_gossip.endpoint.responses import (
    DeferredToRegistryError,
    Kind,
    RegistryResponse,
    error_response,
)
from spegel_gossip.endpoint.server import check_method, failure_response
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.range import parse_range_header
from spegel_gossip.oci.reference import DOCKER_HUB, Reference
from spegel_gossip.oci.request import (
    ApiRequest,
    BlobRequest,
    DistributionRequest,
    ManifestRequest,
    parse_request_untrusted,
)
from spegel_gossip.probes.login import LoginIdentity


class Mirror:
    """The `RegistryService` of a node."""

    sheds_load = True

    def __init__(
        self,
        content: ContentFinder,
        *,
        default_registry: str,
        decliner: Decliner,
        preparation: PullPreparation,
        interceptors: Sequence[Interceptor],
        ledgers: Mapping[Client, Ledger],
        checks_login: Callable[[Reference], bool],
        is_paused: Callable[[], bool],
    ) -> None:
        """`ledgers` has an entry for the kind of client that writes to this node's store."""
        self._content = content
        self._default_registry = default_registry
        self._decliner = decliner
        self._preparation = preparation
        self._interceptors = interceptors
        self._gate = PauseGate(is_paused)
        self._logins = Logins(lambda name: checks_login(name) and not is_paused())
        self.ledgers = ledgers
        self.routes = {TOKEN_PATH: self._logins.issue_token}

    async def respond(self, exchange: Exchange, client: Client, until_sent: ExitStack) -> RegistryResponse:
        exchange.request, token = self._logins.take_token(exchange.request)
        request = exchange.request
        containerd = ContainerdRelease.of(user_agent_of(request))
        parsed: DistributionRequest | None = None
        try:
            check_method(request)
            parsed, client = self._parse(request, client)
            if not isinstance(parsed, ApiRequest):
                for interceptor in self._interceptors:
                    if response := await interceptor.intercept(parsed, request):
                        return response
                if isinstance(parsed, BlobRequest) and _is_lazy_probe(request):
                    return error_response(DeferredToRegistryError(DeclineReason.LAZY_LOADING), Kind.BLOB)
                if containerd and (response := self._decliner.follow_up(parsed, exchange)):
                    return response
                if containerd and token is None and (response := self._logins.challenge(parsed, request)):
                    return response
            login = self._logins.login_of(token) if request.method == "HEAD" or is_download(request) else None
            return await self._look_up(parsed, request, client, containerd, until_sent, login=login)
        except Exception as exc:  # noqa: BLE001 - `failure_response` logs an unexpected one
            response = failure_response(exc, request, parsed)
        is_miss = response.status in {404, 503}
        if containerd and is_miss and isinstance(parsed, ManifestRequest | BlobRequest):
            return await self._decliner.decline(response, parsed, exchange, containerd)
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
        if client in self.ledgers and not isinstance(parsed, ApiRequest):
            _record(self.ledgers[client], parsed, request)
        self._gate.admit(parsed, client, is_head=is_head)
        until_sent.enter_context(self._gate.serving(parsed))
        if is_head and isinstance(parsed, ManifestRequest):
            await self._preparation.find_peers()
        if client is Client.RUNTIME and isinstance(parsed, BlobRequest):
            await self._preparation.protect_blob(parsed.digest)
        response = await self._content.respond(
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
        path = request.path
        registry = request.query().get("ns")
        # Outside Docker Hub a repository may begin with a dotted name, which scripts can still request.
        is_ambiguous = client is Client.OTHER and self._default_registry != DOCKER_HUB
        if not registry and not is_ambiguous:
            path, registry = split_location(path)
            client = client.without_ns(has_location=registry is not None)
        return parse_request_untrusted(path, registry, default_registry=self._default_registry), client


def _record(ledger: Ledger, parsed: ManifestRequest | BlobRequest, request: Request) -> None:
    wanted = parse_range_header(request.headers.get("range"))
    start = 0 if wanted is None else wanted.start or 0
    ledger.requested(parsed, trio.current_time(), is_head=request.method == "HEAD", start=start)


def _is_lazy_probe(request: Request) -> bool:
    return is_lazy_probe(request.headers.get("range"), request.headers.get("user-agent", ""))
