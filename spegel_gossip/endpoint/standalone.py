"""The read-only registry of `serve`, which has no cluster and no registry behind it."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack

from spegel_gossip.endpoint.clients import Client
from spegel_gossip.endpoint.content import ContentFinder
from spegel_gossip.endpoint.responses import NotInRegistryError, RegistryResponse
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.endpoint.server import check_method, failure_response
from spegel_gossip.endpoint.tag_lists import TagsOf, tag_list_response
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.interfaces.routing import TagHolders
from spegel_gossip.interfaces.transfer import BlobStream
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.request import DistributionRequest, parse_request_untrusted


class StandaloneRegistry:
    """A `RegistryService` that serves one store."""

    sheds_load = False

    def __init__(self, store: ContentStore, tags_of: TagsOf, *, default_registry: str) -> None:
        self.routes: Mapping[str, Callable[[Exchange], Awaitable[None]]] = {}
        self.ledgers: Mapping[Client, Ledger] = {}
        self._tags_of = tags_of
        self._default_registry = default_registry
        self._content = ContentFinder(
            store=store,
            router=_NoPeers(),
            fetcher=_NoPeers(),
            filters=ContentFilter(),
            config=RegistryConfig(default_registry=default_registry),
            reach=None,
            resolver=None,
            renewals=None,
            store_client=Client.RUNTIME,
            wall_clock=time.time,
        )

    async def respond(self, exchange: Exchange, client: Client, _until_sent: ExitStack) -> RegistryResponse:
        request = exchange.request
        parsed: DistributionRequest | None = None
        try:
            check_method(request)
            tags = await tag_list_response(request, self._tags_of, default_registry=self._default_registry)
            if tags is not None:
                return tags
            parsed = parse_request_untrusted(
                request.path, request.query().get("ns"), default_registry=self._default_registry
            )
            return await self._content.respond(
                parsed,
                is_head=request.method == "HEAD",
                range_header=request.headers.get("range"),
                client=client,
                may_hang=False,
            )
        except Exception as exc:  # noqa: BLE001 - `failure_response` logs an unexpected one
            return failure_response(exc, request, parsed)


class _NoPeers:
    """A `TagRouter` and `BlobFetcher` without peers: every lookup misses."""

    async def lookup_tag(self, name: TagName) -> TagHolders:
        raise NotInRegistryError(name)

    def tag_observed_at(self, name: TagName, digest: Digest) -> float | None:  # noqa: ARG002
        return 0.0

    async def open(
        self,
        digest: Digest,
        *,
        start: int = 0,  # noqa: ARG002
        stop: int | None = None,  # noqa: ARG002
    ) -> BlobStream:
        raise NotInRegistryError(digest)

    async def read(self, digest: Digest, *, start: int, stop: int) -> tuple[bytes, int]:  # noqa: ARG002
        raise NotInRegistryError(digest)

    async def size(self, digest: Digest) -> int:
        raise NotInRegistryError(digest)

    async def fetch_manifest(self, digest: Digest, *, may_lease: bool = True) -> bytes:  # noqa: ARG002
        raise NotInRegistryError(digest)
