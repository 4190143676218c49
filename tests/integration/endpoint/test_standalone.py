"""A registry without a cluster, as `spegel-gossip serve` runs it."""

import pytest

from fakes.http_client import HttpClient
from fakes.memory_store import MemoryStore
from spegel_gossip.endpoint.standalone import StandaloneRegistry
from spegel_gossip.oci.digest import Digest

DIGEST = Digest.of(b"not here")
TAGS = {
    ("docker.io", "team/app"): ["v2", "latest", "V1", "v10"],
    ("quay.io", "team/app"): ["one", "two"],
    ("docker.io", "tags"): ["v1"],
}


@pytest.fixture
def service(store: MemoryStore) -> StandaloneRegistry:
    async def tags_of(registry: str, repository: str) -> list[str]:
        return TAGS.get((registry, repository), [])

    return StandaloneRegistry(store, tags_of, default_registry="docker.io")


@pytest.mark.parametrize("path", ["manifests/v1", f"manifests/{DIGEST}", f"blobs/{DIGEST}"])
async def test_a_404_does_not_mention_a_cluster(client: HttpClient, path: str) -> None:
    reply = await client.ask(f"/v2/team/absent/{path}")

    assert reply.status == 404
    message = reply.json()["errors"][0]["message"]
    assert "is not in this registry" in message
    assert "docker.io" not in message
    assert "spegel-gossip pull" in message
    assert "containerd" not in message


@pytest.mark.parametrize(
    ("target", "tags", "link"),
    [
        ("/v2/team/app/tags/list", ["V1", "latest", "v10", "v2"], None),
        ("/v2/team/app/tags/list?n=2", ["V1", "latest"], "/v2/team/app/tags/list?n=2&last=latest"),
        ("/v2/team/app/tags/list?n=2&last=latest", ["v10", "v2"], None),
        ("/v2/team/app/tags/list?last=v", ["v10", "v2"], None),
        ("/v2/team/app/tags/list?last=v2", [], None),
        ("/v2/team/app/tags/list?n=0", [], None),
        ("/v2/team/app/tags/list?n=100", ["V1", "latest", "v10", "v2"], None),
        (
            "/v2/team/app/tags/list?n=1&ns=quay.io",
            ["one"],
            "/v2/team/app/tags/list?n=1&ns=quay.io&last=one",
        ),
        ("/v2/tags/tags/list", ["v1"], None),
    ],
)
async def test_tags_are_listed_in_order_and_in_pages(
    client: HttpClient, target: str, tags: list[str], link: str | None
) -> None:
    reply = await client.ask(target)

    assert reply.status == 200
    assert reply.json() == {"name": target.removeprefix("/v2/").partition("/tags/list")[0], "tags": tags}
    assert reply.headers.get("link") == (None if link is None else f'<{link}>; rel="next"')


@pytest.mark.parametrize(
    ("target", "status", "code"),
    [
        ("/v2/team/absent/tags/list", 404, "NAME_UNKNOWN"),
        ("/v2/Team/tags/list", 400, "NAME_INVALID"),
        ("/v2/team/app/tags/list?ns=..", 400, "NAME_INVALID"),
        ("/v2/team/app/tags/list?n=", 400, "PAGINATION_NUMBER_INVALID"),
        ("/v2/team/app/tags/list?n=-1", 400, "PAGINATION_NUMBER_INVALID"),
        ("/v2/team/app/tags/list?n=" + "9" * 5000, 400, "PAGINATION_NUMBER_INVALID"),
        ("/v2/_catalog", 404, "UNSUPPORTED"),
    ],
)
async def test_an_invalid_tag_list_request_is_refused(
    client: HttpClient, target: str, status: int, code: str
) -> None:
    reply = await client.ask(target)

    assert reply.status == status
    assert reply.json()["errors"][0]["code"] == code
    assert len(reply.body) < 1000
