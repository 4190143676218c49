"""How the endpoint's application reads a URL."""

from hypothesis import given
from hypothesis import strategies as st

from fakes.endpoint_urls import API_ROOT, read_by_application
from property.oci_names import digests, near_paths, registries, repositories, tags
from spegel_gossip.endpoint.responses import RegistryResponse
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.request import BlobRequest, ManifestRequest

content_paths = st.builds(
    "/v2/{}/{}/{}".format,
    repositories | near_paths,
    st.sampled_from(["manifests", "blobs"]),
    tags | digests.map(str) | near_paths,
)
paths = content_paths | near_paths | st.text()
namespaces = st.none() | registries | st.text()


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
    elif request != API_ROOT:
        # An accepted name is safe to use in a file path and in a header.
        assert ".." not in request.repository.split("/")
        assert f"{request.registry}/{request.repository}".isascii()
        assert f"{request.registry}/{request.repository}".isprintable()
