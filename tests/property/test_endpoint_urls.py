"""How the endpoint's application reads a URL, and that the public `parse_request_untrusted` agrees."""

from __future__ import annotations

from contextlib import ExitStack
from types import SimpleNamespace
from urllib.parse import quote, urlencode

import trio
from hypothesis import given
from hypothesis import strategies as st

from fakes.memory_store import MemoryStore
from property.oci_names import digests, near_paths, registries, repositories, tags
from spegel_gossip.endpoint.app import create_app
from spegel_gossip.endpoint.responses import Kind, RegistryResponse, ResponseOutcome, error_response
from spegel_gossip.endpoint.standalone import StandaloneRegistry
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.http.quart import ExchangeRequest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError, UnknownEndpointError
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.request import (
    ApiRequest,
    BlobRequest,
    DistributionRequest,
    ManifestRequest,
    parse_request_untrusted,
)
from spegel_gossip.util.health import Health

content_paths = st.builds(
    "/v2/{}/{}/{}".format,
    repositories | near_paths,
    st.sampled_from(["manifests", "blobs"]),
    tags | digests.map(str) | near_paths,
)
paths = content_paths | near_paths | st.text()
namespaces = st.none() | registries | st.text()


class RecordingRegistry(StandaloneRegistry):
    """Accepts every valid request for content, and remembers it."""

    def __init__(self) -> None:
        super().__init__(MemoryStore(), None, default_registry="docker.io")
        self.tag_lists = None
        self.requests: list[DistributionRequest] = []

    async def respond(self, parsed, *_) -> RegistryResponse:
        self.requests.append(parsed)
        return RegistryResponse(Kind.of(parsed), 200, {}, b"", ResponseOutcome.LOCAL)


REGISTRY = RecordingRegistry()
APP = create_app(REGISTRY, lambda: Health(is_ready=True))


def read_by_application(path: str, ns: str | None) -> DistributionRequest | RegistryResponse:
    """Return what the application takes a request to mean, or its refusal."""
    target = quote(path) + ("" if ns is None else f"?{urlencode({'ns': ns})}")
    head = Request("GET", target, {}, content_length=0, keeps_alive=True)
    exchange = Exchange(SimpleNamespace(peer=("127.0.0.1", 1)), head)
    result = trio.run(APP.handle_request, ExchangeRequest(exchange, ExitStack())).result
    if result.status != 200:
        return result
    return REGISTRY.requests.pop() if REGISTRY.requests else ApiRequest()


@given(registries, repositories, tags, digests)
def test_every_well_formed_request_is_understood(registry, repository, tag, digest) -> None:
    def read(path: str):
        return read_by_application(f"/v2/{repository}/{path}", registry)

    name = TagName(registry, repository, tag)
    assert read(f"manifests/{tag}") == ManifestRequest(registry, repository, name)
    assert read(f"manifests/{digest}") == ManifestRequest(registry, repository, digest)
    assert read(f"blobs/{digest}") == BlobRequest(registry, repository, digest)


@given(paths, namespaces)
def test_a_request_is_refused_as_the_clients_mistake_or_has_a_safe_name(path, ns) -> None:
    request = read_by_application(path, ns)

    if isinstance(request, RegistryResponse):
        assert request.status in {400, 404}
    elif not isinstance(request, ApiRequest):
        # An accepted name is safe to use in a file path and in a header.
        assert ".." not in request.repository.split("/")
        assert f"{request.registry}/{request.repository}".isascii()
        assert f"{request.registry}/{request.repository}".isprintable()


@given(paths, namespaces)
def test_the_public_parser_agrees_with_the_application(path, ns) -> None:
    try:
        expected = parse_request_untrusted(path, ns, default_registry="docker.io")
    except (UnknownEndpointError, InvalidReferenceError, InvalidDigestError) as failure:
        expected = error_response(failure, Kind.OTHER)

    assert read_by_application(path, ns) == expected
