"""Repository scope, and the response header that explains the mirror's decision."""

from __future__ import annotations

import json

import pytest

from fakes.http_client import HttpClient
from fakes.memory_peers import MemoryFetcher, MemoryRouter
from fakes.memory_store import MemoryStore
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reach import Reach
from spegel_gossip.oci.reference import TagName

LAYER = b"layer"
INDEX = json.dumps(
    {
        "schemaVersion": 2,
        "manifests": [{"mediaType": types.OCI_MANIFEST, "digest": str(Digest.of(LAYER)), "size": 5}],
    }
).encode()
NOW = 1_700_000_000.0
TAG = TagName("docker.io", "library/nginx", "1.27")


async def test_an_allowed_request_brings_its_digest_and_children_into_scope(
    client: HttpClient, store: MemoryStore, reach: Reach
) -> None:
    digest, asked = store.add_blob(INDEX), store.add_blob(b"another")
    await client.ask(f"/v2/library/nginx/manifests/{digest}?ns=docker.io")
    await client.ask(f"/v2/team/app/blobs/{asked}?ns=ghcr.io")

    assert reach.reaches("docker.io", "library/nginx", digest)
    assert reach.reaches("docker.io", "library/nginx", Digest.of(LAYER))
    assert reach.reaches("ghcr.io", "team/app", asked)


@pytest.mark.parametrize("kind", ["blobs", "manifests"])
async def test_a_miss_brings_its_digest_into_scope(client: HttpClient, reach: Reach, kind: str) -> None:
    digest = Digest.of(INDEX)

    assert (await client.ask(f"/v2/library/nginx/{kind}/{digest}?ns=docker.io")).status == 404

    assert reach.reaches("docker.io", "library/nginx", digest)


async def test_the_decision_header_explains_the_response(
    client: HttpClient, store: MemoryStore, router: MemoryRouter, fetcher: MemoryFetcher
) -> None:
    held, elsewhere = store.add_blob(INDEX), fetcher.add_blob(b"elsewhere")
    router.add_tag(TAG, held, observed_at=NOW - 12)

    async def decision(path: str) -> str:
        return (await client.ask(f"/v2/library/nginx/{path}?ns=docker.io")).headers["spegel-gossip-decision"]

    assert await decision(f"manifests/{held}") == "the requested digest is on this node"
    assert await decision("manifests/1.27") == "tag policy cluster, seen 12 s ago"
    assert await decision(f"blobs/{elsewhere}") == "the requested digest is on a peer"


@pytest.mark.parametrize("filters", [ContentFilter.make(["/secret/"])])
async def test_a_filtered_request_makes_its_blob_private_before_any_image_names_it(client, store, filters):
    allowed, filtered = (f"/v2/{name}/app/blobs/{Digest.of(LAYER)}" for name in ("public", "secret"))
    await client.ask(allowed)
    await client.ask(filtered)
    store.add_blob(LAYER)

    assert (await client.ask(allowed)).status == 404


class TestRepositoryScope:
    @pytest.fixture
    def config(self) -> RegistryConfig:
        return RegistryConfig(repository_scope=True)

    @pytest.mark.parametrize("kind", ["blobs", "manifests"])
    async def test_a_digest_is_served_only_under_repositories_that_reference_it(
        self, client: HttpClient, store: MemoryStore, reach: Reach, kind: str
    ) -> None:
        digest = store.add_blob(INDEX)
        reach.add("docker.io", "library/nginx", [digest])

        assert (await client.ask(f"/v2/library/nginx/{kind}/{digest}?ns=docker.io")).status == 200
        for name, ns in (("library/other", "docker.io"), ("library/nginx", "ghcr.io")):
            reply = await client.ask(f"/v2/{name}/{kind}/{digest}?ns={ns}")
            assert reply.status == 404
            assert "--repository-scope" in reply.json()["errors"][0]["message"]

    async def test_a_pull_by_tag_brings_its_blobs_into_scope(
        self, client: HttpClient, store: MemoryStore, router: MemoryRouter
    ) -> None:
        digest, layer = store.add_blob(INDEX), store.add_blob(LAYER)
        router.add_tag(TAG, digest, observed_at=NOW)
        assert (await client.ask(f"/v2/library/nginx/blobs/{layer}?ns=docker.io")).status == 404

        assert (await client.ask("/v2/library/nginx/manifests/1.27?ns=docker.io")).status == 200

        assert (await client.ask(f"/v2/library/nginx/blobs/{layer}?ns=docker.io")).status == 200
