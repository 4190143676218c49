"""What a request may read, and the response header that explains the mirror's decision."""

import json

import pytest

from fakes.http_client import HttpClient
from fakes.memory_peers import MemoryFetcher, MemoryRouter
from fakes.memory_store import MemoryStore
from fakes.repositories import MemoryRepositories
from spegel_gossip.interfaces.keys import RepositoryBlob
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.allowed_blobs import AllowedBlobs
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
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
    client: HttpClient, store: MemoryStore, allowed: AllowedBlobs
) -> None:
    digest, asked = store.add_blob(INDEX), store.add_blob(b"another")
    await client.ask(f"/v2/library/nginx/manifests/{digest}?ns=docker.io")
    await client.ask(f"/v2/team/app/blobs/{asked}?ns=ghcr.io")

    assert allowed.is_allowed(digest)
    assert allowed.is_allowed(Digest.of(LAYER))
    assert allowed.is_allowed(asked)


@pytest.mark.parametrize("kind", ["blobs", "manifests"])
async def test_a_miss_brings_its_digest_into_scope(
    client: HttpClient, allowed: AllowedBlobs, kind: str
) -> None:
    digest = Digest.of(INDEX)

    assert (await client.ask(f"/v2/library/nginx/{kind}/{digest}?ns=docker.io")).status == 404

    assert allowed.is_allowed(digest)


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


class TestRepositories:
    OWN, OTHERS = (
        ("library/nginx", "docker.io"),
        (("library/other", "docker.io"), ("library/nginx", "ghcr.io")),
    )
    CONTAINERD = (("User-Agent", "containerd/v2.1.0"),)

    @pytest.fixture
    def repositories(self):
        return MemoryRepositories()

    @pytest.mark.parametrize("is_local", [True, False], ids=["stored", "on a peer"])
    @pytest.mark.parametrize(
        ("kind", "method", "wanted"),
        [
            ("manifests", "GET", None),
            ("manifests", "HEAD", None),
            ("blobs", "GET", None),
            ("blobs", "HEAD", None),
            ("blobs", "GET", "bytes=2-"),
            ("blobs", "GET", "bytes=2-4"),
            ("blobs", "GET", "bytes=-3"),
            ("blobs", "GET", "bytes=9999-"),
        ],
    )
    async def test_no_request_gets_another_repositorys_content(
        self, client, store, fetcher, repositories, kind, method, wanted, is_local
    ):
        key = RepositoryBlob("docker.io/library/nginx", digest := Digest.of(INDEX))
        if is_local:
            repositories.received(key.repository, store.add_blob(INDEX))
        else:
            fetcher.add_blob(INDEX, digest=key)

        async def status(name, ns):
            headers = [("Range", wanted)] if wanted else []
            return (
                await client.ask(f"/v2/{name}/{kind}/{digest}?ns={ns}", method=method, headers=headers)
            ).status

        assert await status(*self.OWN) in {200, 206, 416}
        assert [await status(*other) for other in self.OTHERS] == [404, 404]

    @pytest.mark.parametrize("is_hidden", [False, True])
    async def test_containerd_may_read_its_own_store_except_hidden_manifests(
        self, client, store, monkeypatch, is_hidden
    ):
        digest = store.add_blob(INDEX)
        monkeypatch.setattr(store, "hidden", lambda: {digest} if is_hidden else set())

        reply = await client.ask(f"/v2/team/app/manifests/{digest}?ns=ghcr.io", headers=self.CONTAINERD)

        assert reply.body == (b"" if is_hidden else INDEX)

    async def test_only_a_download_into_the_store_is_expected(self, client, repositories):
        path = f"/v2/team/app/blobs/{Digest.of(LAYER)}?ns=ghcr.io"
        await client.ask(path)
        await client.ask(path, method="HEAD", headers=self.CONTAINERD)
        assert repositories.expected == []

        await client.ask(path, headers=self.CONTAINERD)
        assert repositories.expected == [("ghcr.io/team/app", Digest.of(LAYER), False)]
