"""Under which repositories a peer finds a node's blobs."""

import pytest
import trio

from fakes.memory_store import MemoryStore
from fakes.virtual_time import settle
from integration.routing.lookup.images import CONFIG, LAYER, SECRET, index, manifest
from integration.routing.lookup.nodes import until_true
from spegel_gossip.interfaces.content import (
    BlobAdded,
    BlobRemoved,
    ImageChanged,
    ImageRemoved,
    PartialInterrupted,
    TagChanged,
)
from spegel_gossip.interfaces.keys import RepositoryBlob, pack_key
from spegel_gossip.interfaces.routing import NoHolderError
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.routing.lookup import holdings
from spegel_gossip.routing.lookup.holdings import Holdings
from spegel_gossip.routing.lookup.indexer import ImageIndexer
from spegel_gossip.routing.lookup.repositories import NodeRepositories

pytestmark = pytest.mark.usefixtures("virtual_time")

OWNER, TENANT = "r.test/payments/app", "r.test/tenant/app"
PRIVATE, DECOY = manifest(SECRET), manifest(LAYER, SECRET)


def descriptor(content):
    return Descriptor(Digest.of(content), len(content), types.OCI_MANIFEST)


class Holder:
    """A node whose store the test fills, in the order in which containerd would."""

    def __init__(self, node, store, indexer):
        self.node, self.store, self.lookup = node, store, node.lookup
        self.repositories = NodeRepositories(store, node.lookup, indexer)

    @classmethod
    async def start(cls, nodes, name="a", *, store=None, state_dir=None, **options):
        store = store or MemoryStore()
        indexer = ImageIndexer(store, Holdings(state_dir), **options)
        holder = cls(await nodes.make(name, indexer=indexer, state_dir=state_dir), store, indexer)
        for digest, size in store.blobs().items():
            await holder.lookup.on_content(BlobAdded(digest, size))
        return holder

    async def add(self, *contents, repository=None):
        for content in contents:
            if repository is not None:
                self.repositories.expect(repository, Digest.of(content), is_manifest=b"schema" in content)
            await self.lookup.on_content(BlobAdded(self.store.add_blob(content), len(content)))
            await settle()

    async def name(self, repository, root, *, at=1.0, **flags):
        name = Reference.parse(f"{repository}:v1")
        await self.lookup.on_content(ImageChanged(name, Digest.of(root), at, **flags))
        await settle()

    async def pull(self, repository, root, *downloaded, at=1.0):
        await self.add(root, *downloaded, repository=repository)
        await self.name(repository, root, at=at)

    def offers(self, content):
        """Return the repositories under which the node advertises a blob."""
        keys = {one: pack_key(RepositoryBlob(one, Digest.of(content))) for one in (OWNER, TENANT)}
        return {one for one, key in keys.items() if self.lookup.directory.has_advertised(key)}


async def holders(node, repository, content):
    try:
        found = await node.lookup.lookup(node.lookup.key_of(repository, Digest.of(content)))
    except NoHolderError:
        return []
    return [peer.name for peer in found.holders]


async def advertisements_arrive():
    await trio.sleep(1)
    await settle()


async def test_a_peer_finds_a_blob_only_under_its_repository(nodes):
    a, b = await Holder.start(nodes), await nodes.make("b")
    a.node.meets(b)
    await a.pull(OWNER, PRIVATE, CONFIG, SECRET)
    await advertisements_arrive()

    for content in (PRIVATE, CONFIG, SECRET):
        assert [await holders(b, one, content) for one in (OWNER, TENANT)] == [["a"], []]
    assert await holders(b, "other.test/payments/app", SECRET) == []


async def test_a_blob_is_offered_before_its_pull_ends_and_until_it_is_removed(nodes):
    a = await Holder.start(nodes)
    await a.add(SECRET, repository=OWNER)
    assert a.offers(SECRET) == {OWNER}

    await a.lookup.on_content(BlobRemoved(Digest.of(SECRET)))
    assert a.lookup.counts().advertised == 0


async def test_a_base_layer_is_offered_as_soon_as_a_pull_finds_it_on_the_node(nodes):
    a = await Holder.start(nodes)
    await a.pull(TENANT, manifest(LAYER), CONFIG, LAYER)
    await a.add(DECOY, repository=OWNER)

    assert a.offers(LAYER) == {OWNER, TENANT}


@pytest.mark.parametrize("later", [OWNER, None], ids=["pulled", "imported"])
async def test_a_failed_download_proves_nothing(nodes, later):
    a = await Holder.start(nodes)
    await a.add(DECOY, repository=TENANT)
    a.repositories.expect(TENANT, Digest.of(SECRET), is_manifest=False)
    await a.lookup.on_content(PartialInterrupted(Digest.of(SECRET)))

    await a.add(PRIVATE, SECRET, repository=later)
    await a.name(OWNER, PRIVATE, is_imported=later is None)

    assert a.offers(SECRET) == {OWNER}


@pytest.mark.parametrize("order", [(OWNER, TENANT, TENANT), (TENANT, OWNER)])
async def test_a_keyless_client_gets_no_credit_for_the_download_of_another_repository(nodes, order):
    a = await Holder.start(nodes)
    for repository in order:
        a.repositories.expect(repository, Digest.of(SECRET), is_manifest=False, is_keyless=True)

    await a.add(PRIVATE, repository=OWNER)
    await a.add(SECRET, repository=None)
    await a.name(OWNER, PRIVATE)

    assert a.offers(SECRET) == {OWNER}


@pytest.mark.parametrize("root", [DECOY, index(manifest(LAYER), PRIVATE)], ids=["layer", "other platform"])
async def test_an_image_gets_no_blob_that_arrives_later_not_even_after_a_restart(nodes, tmp_path, root):
    a = await Holder.start(nodes, state_dir=tmp_path)
    await a.pull(TENANT, root, manifest(LAYER), LAYER)
    await a.pull(OWNER, PRIVATE, SECRET, at=2.0)
    await a.lookup.on_content(TagChanged(Reference.parse(f"{TENANT}:v1").tag_name, descriptor(root), 1.0))
    await until_true((tmp_path / holdings.FILE_NAME).exists)
    again = await Holder.start(nodes, "again", store=a.store, state_dir=tmp_path)
    await again.name(TENANT, root)
    await again.name(OWNER, PRIVATE, at=2.0)

    for node in (a, again):
        assert [node.offers(one) for one in (PRIVATE, SECRET, LAYER)] == [{OWNER}, {OWNER}, {TENANT}]


async def test_a_later_pull_on_the_same_node_ends_the_doubt(nodes):
    a = await Holder.start(nodes)
    await a.pull(TENANT, DECOY, LAYER)
    await a.add(SECRET)
    await a.name(TENANT, DECOY, at=2.0)

    assert a.offers(SECRET) == {TENANT}


@pytest.mark.parametrize("is_layout", [False, True])
async def test_an_import_may_get_its_name_before_its_layers(nodes, is_layout):
    a = await Holder.start(nodes, has_only_imports=is_layout)
    await a.add(PRIVATE)
    await a.name(OWNER, PRIVATE, is_imported=not is_layout)
    await a.add(SECRET)

    assert a.offers(SECRET) == {OWNER}


async def test_a_pull_gets_no_hidden_manifest_by_listing_it(nodes, monkeypatch):
    a = await Holder.start(nodes)
    monkeypatch.setattr(a.store, "hidden", lambda: {Digest.of(PRIVATE)})
    await a.add(PRIVATE, SECRET)
    await a.name(OWNER, PRIVATE, is_spare=True)
    await a.pull(TENANT, index(PRIVATE))

    assert [a.offers(one) for one in (PRIVATE, SECRET)] == [{OWNER}, {OWNER}]


async def test_a_copy_gets_a_stored_blob_only_if_a_peer_has_it_for_that_repository(nodes):
    a, b = await Holder.start(nodes), await Holder.start(nodes, "b")
    a.node.meets(b.node)
    await b.pull(TENANT, DECOY, LAYER)
    await a.pull(OWNER, manifest(SECRET, LAYER), SECRET, LAYER)
    await advertisements_arrive()
    copy = Image(name=Reference.parse(f"{TENANT}:v1"), manifests=(descriptor(DECOY),), parts=(), updated_at=5)

    await a.repositories.check_copy(copy, map(Digest.of, (DECOY, LAYER, SECRET)))
    await a.add(DECOY)
    await a.name(TENANT, DECOY, at=5, is_spare=True)

    assert [a.offers(one) for one in (LAYER, SECRET)] == [{OWNER, TENANT}, {OWNER}]


async def test_a_newer_copy_does_not_end_a_doubt(nodes):
    a = await Holder.start(nodes)
    await a.pull(TENANT, DECOY, LAYER)
    await a.add(SECRET)

    await a.add(newer := index(manifest(LAYER), DECOY))
    await a.name(TENANT, newer, at=2.0, is_spare=True)

    assert a.offers(SECRET) == set()


async def test_a_spare_is_offered_beside_a_newer_version_of_its_tag(nodes):
    a = await Holder.start(nodes)
    await a.add(PRIVATE, SECRET)
    await a.pull(OWNER, manifest(LAYER), LAYER)
    name = Reference.parse(f"{OWNER}:v1")

    a.repositories.add_spare(Image(name=name, manifests=(descriptor(PRIVATE),), parts=(), updated_at=0))
    await settle()

    assert [a.offers(one) for one in (SECRET, LAYER)] == [{OWNER}, {OWNER}]


async def test_a_copy_in_another_repository_does_not_make_a_layer_dispensable(nodes):
    a, b = await Holder.start(nodes), await Holder.start(nodes, "b")
    a.node.meets(b.node)
    for node in (a, b):
        await node.pull(TENANT, manifest(LAYER), LAYER)
    await advertisements_arrive()
    assert await a.repositories.other_holders(Digest.of(LAYER)) == ["b"]

    await a.pull(OWNER, DECOY)
    assert await a.repositories.other_holders(Digest.of(LAYER)) == []


async def test_a_base_layer_keeps_all_local_repositories_and_forgets_the_removed_ones(nodes, monkeypatch):
    monkeypatch.setattr(holdings, "RECENT_RECORDS", 10)
    a = await Holder.start(nodes)
    await a.add(base := manifest(LAYER), LAYER)
    kept, removed = ([f"r.test/{kind}/{number}" for number in range(100)] for kind in ("kept", "removed"))
    for repository in kept + removed:
        await a.name(repository, base)
        if repository in removed:
            await a.lookup.on_content(ImageRemoved(Reference.parse(f"{repository}:v1")))

    def is_offered(repository):
        return a.lookup.directory.has_advertised(pack_key(RepositoryBlob(repository, Digest.of(LAYER))))

    assert all(map(is_offered, kept))
    assert not any(map(is_offered, removed[:-20]))


async def test_a_damaged_file_of_doubts_is_ignored(nodes, tmp_path):
    (tmp_path / holdings.FILE_NAME).write_text('{"sha256:": {"a": "b"}}')
    a = await Holder.start(nodes, state_dir=tmp_path)
    await a.pull(OWNER, PRIVATE, SECRET)

    assert a.offers(SECRET) == {OWNER}
