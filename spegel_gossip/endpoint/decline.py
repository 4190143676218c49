"""Declines containerd's requests so that a pull that fails reports the registry's error, not the mirror's.

containerd goes on to its next host after any error, but usually reports the first. So the mirror redirects a
request to that next host. containerd follows with its own login, proxy and CAs, and keeps its download slot.
If that fails, it still tries every host as usual.

Where a redirect is not safe, the mirror sends the error that hides least:

| request | containerd reports | the mirror responds with |
|---|---|---|
| a download | the first host's error | 502, because a 404 would make a temporary failure look permanent |
| a name, on 1.x | the first error but a 404 | 404, which hides nothing, so no redirect is needed |
| a name, on 2.x | the first of the highest rank: a failed request, 404, another status | a failed request |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from spegel_gossip.endpoint.clients import ContainerdRelease
from spegel_gossip.endpoint.resolve.probe import query_for
from spegel_gossip.endpoint.responses import RegistryResponse, escape_message
from spegel_gossip.net.http.connection import Connection, Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.util.bounded import BoundedTable

MESSAGE_SCHEME: Final = "registry-error"
"""The scheme of a URL that is only a message. A redirect to it fails without traffic, and quotes it."""

MAX_NAME_REDIRECTS: Final = 2
"""One without credentials, and one with them.

containerd asks a third time only after a status such as 401 or 429, which outranks the mirror's error.
"""

MAX_REPOSITORIES: Final = 1_024


class NextHosts(Protocol):
    async def __call__(self, registry: str, *, by_tag: bool) -> Sequence[RegistryEndpoint]:
        """Return the hosts after the mirror, or none if a redirect to the first could lose a setting."""


@dataclass(slots=True)
class _RedirectedName:
    name: Reference
    response: RegistryResponse
    redirects: int = 1


class Decliner:
    def __init__(
        self,
        next_hosts: NextHosts,
        is_responding: Callable[[str, RegistryEndpoint], bool],
        *,
        on_download: Callable[..., None] = lambda **_: None,
    ) -> None:
        """`on_download` learns whether each declined download `is_redirected`, and so keeps its slot."""
        self._on_download = on_download
        self._next_hosts = next_hosts
        self._is_responding = is_responding
        self._names: WeakKeyDictionary[Connection, _RedirectedName] = WeakKeyDictionary()
        """containerd resolves each name on a connection of its own."""

        self._is_split: BoundedTable[str, bool] = BoundedTable(MAX_REPOSITORIES)
        """Whether containerd began the latest download from a repository as parallel ranges."""

    def follow_up(
        self, request: ManifestRequest | BlobRequest, exchange: Exchange
    ) -> RegistryResponse | None:
        """Return the response to a request that continues a redirected name. Call this for every request.

        After a challenge, containerd repeats its `HEAD` at the mirror. If the registry's response lacks a
        header, it sends a `GET`, for which it tries no other host.
        """
        is_head, wanted = exchange.request.method == "HEAD", exchange.request.headers.get("range")
        earlier = self._names.get(exchange.connection)
        if earlier is None or earlier.name != request.name:
            if not is_head and wanted in {None, "bytes=0-"}:
                self._is_split[repository_of(request.name)] = wanted is not None
            return None
        earlier.redirects += 1
        if isinstance(request, BlobRequest) or (is_head and earlier.redirects > MAX_NAME_REDIRECTS):
            return _failed_request(earlier.response, request.name)
        return earlier.response

    async def decline(
        self,
        miss: RegistryResponse,
        request: ManifestRequest | BlobRequest,
        exchange: Exchange,
        containerd: ContainerdRelease,
    ) -> RegistryResponse:
        """Return the response to send in place of `miss`, which is a 404 or reports an outage."""
        name = request.name
        if name.digest is not None and exchange.request.method == "GET":
            # All ranges of a split download would pass the mirror, and they cannot fall back if it stops.
            may_split = "range" in exchange.request.headers and self._is_split.get(repository_of(name), True)
            url = None if may_split else await self._next_url(name, exchange.request)
            self._on_download(is_redirected=url is not None)
            return _bad_gateway(miss) if url is None else _redirect(miss, url)
        if not containerd.ranks_errors:
            return replace(miss, status=404, message="")
        if isinstance(request, BlobRequest) or (url := await self._next_url(name, exchange.request)) is None:
            return _failed_request(miss, name)
        redirected = self._names[exchange.connection] = _RedirectedName(name, _redirect(miss, url))
        return redirected.response

    async def _next_url(self, name: Reference, request: Request) -> str | None:
        """Return the URL that containerd would request next, or None if it must not be redirected."""
        # `name` is normalized, but containerd chooses its hosts.toml and its URL by the pod's spelling.
        registry = request.query().get("ns")
        if not registry or not (hosts := await self._next_hosts(registry, by_tag=name.digest is None)):
            return None
        host, *others = hosts
        # A pull that a later host would finish must not wait twice for a dead one.
        if others and not self._is_responding(name.registry, host):
            return None
        return escape_message(host.url + request.path.removeprefix("/v2")) + query_for(host, registry)


def decline_test(miss: RegistryResponse, target: str, containerd: ContainerdRelease) -> RegistryResponse:
    """Decline one of the mirror's own test pulls, so that containerd reports the error of `target`."""
    return (
        _redirect(miss, escape_message(target) or f"{MESSAGE_SCHEME}:test")
        if containerd.ranks_errors
        else miss
    )


def _redirect(miss: RegistryResponse, location: str) -> RegistryResponse:
    return replace(miss, status=307, headers={"Location": location}, body=b"", message="")


def _failed_request(miss: RegistryResponse, name: Reference) -> RegistryResponse:
    # In doubt the error reads as temporary, because a needless wait costs less than an aborted job.
    message = miss.message or (
        f"if this pull fails, {name.registry} needs a valid pull secret or is temporarily unavailable: "
        "see containerd's log"
    )
    return _redirect(miss, f"{MESSAGE_SCHEME}:{escape_message(message)}")


def _bad_gateway(miss: RegistryResponse) -> RegistryResponse:
    message = (
        "the mirror left this download to the registry, which failed too: "
        "run spegel-gossip doctor IMAGE on this node"
    )
    return replace(miss, status=502, headers={}, body=b"", message=message)
