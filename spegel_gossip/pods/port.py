"""The service behind the port for pods. A declined request gets a 404, so the client asks the registry."""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network
from typing import Final, cast

import trio

from spegel_gossip.admission.pods import ListedRepositories, is_served_client
from spegel_gossip.endpoint.content import manifest_response
from spegel_gossip.endpoint.responses import (
    RegistryResponse,
)
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.net.callers import SocketAddress, ip_of
from spegel_gossip.net.clients import Client, split_location
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.routes import IpAddress
from spegel_gossip.oci.range import parse_range_header
from spegel_gossip.oci.reference import DOCKER_HUB, Reference
from spegel_gossip.oci.request import BlobRequest, ManifestRequest, parse_ns
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.pods import metrics
from spegel_gossip.pods.allowances import Allowance
from spegel_gossip.pods.images import Builder, PodImages
from spegel_gossip.pods.sources import Part
from spegel_gossip.util.bounded import BoundedTable

MAX_CLIENTS: Final = 1_024
"""At the limit, the client that has been quiet for longest gets a new allowance."""


@dataclass(eq=False, kw_only=True)
class PodPort:
    """A `RegistryService`."""

    listed: Sequence[ListedRepositories]
    pod_networks: Sequence[IPv4Network | IPv6Network]
    node_addresses: Callable[[], Iterable[IpAddress]]
    allows_image: Callable[[Reference], bool]
    policy_of: Callable[[Reference], ResolvePolicy]
    is_paused: Callable[[], bool]
    images: PodImages

    ledgers: Mapping[Client, Ledger] = field(default_factory=dict)
    sheds_load = True
    logins = tag_lists = None

    def __post_init__(self) -> None:
        self._allowances: BoundedTable[IpAddress, Allowance] = BoundedTable(MAX_CLIENTS)
        self.last_refused: tuple[IpAddress, float] | None = None
        """The latest client outside the address ranges, and the time of its request."""

    async def admits(self, exchange: Exchange) -> bool:
        """Return whether to handle a request. If not, this has responded."""
        address = _address_of(exchange)
        if is_served_client(address, pod_networks=self.pod_networks, node_addresses=self.node_addresses()):
            return True
        self.last_refused = address, trio.current_time()
        metrics.REFUSED_CLIENTS.inc()
        message = f"{address} is neither a node nor within --pod-client: pull from the registry instead"
        body = json.dumps({"errors": [{"code": "DENIED", "message": message}]}).encode()
        await exchange.respond(403, {"Content-Type": "application/json"}, body)
        return False

    def locate(self, name: str, request: Request) -> tuple[str, str, Client]:
        """Only dockerd may leave out the registry, because it has mirrors for Docker Hub alone."""
        if registry := request.query().get("ns"):  # containerd's library, as in BuildKit
            return parse_ns(registry, default_registry=DOCKER_HUB), name, Client.RUNTIME
        if request.headers.get("user-agent", "").startswith("docker/"):
            return DOCKER_HUB, name, Client.RUNTIME
        registry, repository = split_location(name)
        if registry is None:
            raise DeferredToRegistryError(DeclineReason.NOT_LISTED, "the request names no registry")
        return parse_ns(registry, default_registry=DOCKER_HUB), repository, Client.STICKY

    def obstacle(self, name: Reference) -> DeclineReason | None:
        """Return why this node's settings leave a name to the registry, if they do."""
        if not any(one.has(name) for one in self.listed):
            return DeclineReason.NOT_LISTED
        if not self.allows_image(name):
            return DeclineReason.FILTERED
        if self.policy_of(name) is ResolvePolicy.REGISTRY:
            return DeclineReason.ONLY_THE_REGISTRY
        return DeclineReason.PAUSED if self.is_paused() else None

    async def respond(
        self,
        parsed: ManifestRequest | BlobRequest,
        client: Client,
        exchange: Exchange,
        _until_sent: ExitStack,
    ) -> RegistryResponse:
        name, address = parsed.name, _address_of(exchange)
        allowance = self._allowances[address] = self._allowances.get(address) or Allowance()
        builder = Builder(allowance, is_sticky=client.is_sticky)
        reason = self.obstacle(name)
        may_finish = reason is DeclineReason.PAUSED and client.is_sticky and self.images.is_begun(name)
        if reason is not None and not may_finish:
            raise DeferredToRegistryError(reason)
        if isinstance(parsed, ManifestRequest):
            return manifest_response(await self.images.manifest(name, builder))
        request = exchange.request
        requested = parse_range_header(request.headers.get("range"))
        return await self.images.blob(
            Part(name, parsed.digest), builder, requested, is_head=request.method == "HEAD"
        )

    async def decline(
        self, error: RegistryResponse, _parsed: ManifestRequest | BlobRequest, _exchange: Exchange
    ) -> RegistryResponse:
        return error


def _address_of(exchange: Exchange) -> IpAddress:
    return ip_of(cast("SocketAddress", exchange.peer))
