from collections.abc import Callable
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from fakes.memory_store import MemoryStore
from fakes.virtual_time import settle
from integration.routing.lookup.images import CONFIG, LAYER, SECRET, index, manifest
from integration.routing.lookup.nodes import Nodes, until_true
from spegel_gossip.interfaces.content import BlobAdded, BlobRemoved, ImageChanged, ImageRemoved, TagChanged
from spegel_gossip.interfaces.routing import NoHolderError
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.allowed_blobs import AllowedBlobs
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.routing.lookup import private_blobs, shared_content
from spegel_gossip.routing.lookup.holdings import Holdings
from spegel_gossip.routing.lookup.indexer import ImageIndexer

pytestmark = pytest.mark.usefixtures("virtual_time")

SHOWN = TagName("docker.io", "library/nginx", "1.27")
HIDDEN = TagName("docker.io", "secret/app", "1")


def changed(name: TagName, content: bytes, media_type: str = types.OCI_MANIFEST) -> TagChanged:
    return TagChanged(name, Descriptor(Digest.of(content), len(content), media_type), 0.0)


def reader(*contents: bytes, allows: Callable[..., bool] = lambda *_: True) -> ImageIndexer:
    store = MemoryStore()
    for content in contents:
        store.add_blob(content)
    return ImageIndexer(store, Holdings(), allowed=AllowedBlobs(), allows=allows)


async def test_an_image_references_all_of_its_local_blobs(nursery: trio.Nursery) -> None:
    image = manifest(LAYER)
    whole, indexer = index(image, b"of another platform"), reader(index(image, b"of another platform"), image)
    nursery.start_soon(indexer.run)
    indexer.enqueue(ImageChanged(Reference.parse(str(SHOWN)), Digest.of(whole), 0.0))
    digests = [Digest.of(one) for one in (whole, image, CONFIG, LAYER)]
    await until_true(lambda: all(map(indexer.allowed.is_allowed, digests)))
    assert not indexer.allowed.is_allowed(Digest.of(SECRET))


async def test_with_a_filter_only_what_an_allowed_image_or_request_reaches_is_advertised(
    nodes: Nodes,
) -> None:
    shown, secret = manifest(LAYER), manifest(SECRET)
    indexer = reader(shown, secret)
    a = await nodes.make("a", indexer=indexer)
    b = await nodes.make("b")
    a.meets(b)
    a.hidden_tags[HIDDEN] = None
    for content in (shown, secret, CONFIG, LAYER, SECRET):
        await a.lookup.on_content(BlobAdded(Digest.of(content), len(content)))
    for name, content in ((SHOWN, shown), (HIDDEN, secret)):
        await a.lookup.on_content(changed(name, content))

    # The config and the layer of the image that is shown, its manifest under two keys, and its tag.
    await until_true(lambda: a.lookup.counts().advertised == 5)
    with pytest.raises(NoHolderError):
        await b.lookup.lookup(Digest.of(SECRET))
    indexer.allowed.add([Digest.of(SECRET)])
    await until_true(lambda: a.lookup.counts().advertised == 6)


async def test_with_a_filter_an_image_pulled_by_its_digest_is_advertised_after_a_restart(
    nodes: Nodes,
) -> None:
    shown, secret = manifest(LAYER), manifest(SECRET)
    indexer = reader(shown, secret, allows=lambda _registry, repository, _tag: repository == SHOWN.repository)
    node = await nodes.make("a", indexer=indexer)
    for content in (shown, secret, CONFIG, LAYER, SECRET):
        await node.lookup.on_content(BlobAdded(Digest.of(content), len(content)))

    for name, content in ((HIDDEN, secret), (SHOWN, shown)):
        pinned = Reference(name.registry, name.repository, None, Digest.of(content))
        await node.lookup.on_content(ImageChanged(pinned, Digest.of(content), 0.0))

    await until_true(lambda: node.lookup.counts().advertised == 3)  # both images list the config
    assert not indexer.allowed.is_allowed(Digest.of(SECRET))


DECOY, PRIVATE = manifest(SECRET, LAYER), manifest(SECRET)


async def holder(nodes, names, *, name="a", filtered=HIDDEN.repository, state_dir=None):
    indexer = reader(DECOY, PRIVATE, allows=lambda _registry, repository, _tag: repository != filtered)
    node = await nodes.make(name, indexer=indexer, state_dir=state_dir)
    for content in (SECRET, LAYER):
        await node.lookup.on_content(BlobAdded(Digest.of(content), len(content)))
    for image in names:
        root = Digest.of(DECOY if image == SHOWN else PRIVATE)
        await node.lookup.on_content(ImageChanged(Reference.parse(str(image)), root, 0.0))
        await settle()
    return node.lookup, indexer.allowed


@pytest.mark.parametrize("names", [(SHOWN, HIDDEN), (HIDDEN, SHOWN)])
async def test_a_layer_of_a_filtered_image_is_private_until_it_is_removed(nodes, names):
    lookup, allowed = await holder(nodes, names)

    assert [lookup.is_shared(Digest.of(one)) for one in (SECRET, LAYER)] == [False, True]
    assert lookup.counts().advertised == 1

    await lookup.on_content(BlobRemoved(Digest.of(SECRET)))
    assert not lookup.is_shared(Digest.of(SECRET))
    allowed.add([Digest.of(SECRET)])
    assert lookup.is_shared(Digest.of(SECRET))


async def test_a_layer_stays_private_without_its_image_until_the_filter_changes(nodes, tmp_path):
    state = tmp_path / private_blobs.FILE_NAME
    state.write_text("[damaged")
    await holder(nodes, [HIDDEN], state_dir=tmp_path)
    await until_true(lambda: HIDDEN.repository in state.read_text())

    same, _ = await holder(nodes, [SHOWN], name="b", state_dir=tmp_path)
    other, _ = await holder(nodes, [SHOWN], name="c", state_dir=tmp_path, filtered="other")

    assert [one.is_shared(Digest.of(SECRET)) for one in (same, other)] == [False, True]


async def test_many_filtered_digests_do_not_evict_a_stored_one(nodes, monkeypatch):
    monkeypatch.setattr(private_blobs, "MAX_ABSENT", 10)
    lookup, allowed = await holder(nodes, [HIDDEN])

    allowed.exclude(HIDDEN.registry, HIDDEN.repository, (Digest.of(bytes(size)) for size in range(100)))
    allowed.add([Digest.of(SECRET)])

    assert len(allowed.private) <= 12
    assert not lookup.is_shared(Digest.of(SECRET))


@pytest.mark.parametrize("were_stored", [True, False], ids=["removed", "only requested"])
async def test_old_digests_are_forgotten_unless_a_local_blob_or_image_has_them(
    nursery, monkeypatch, were_stored
):
    monkeypatch.setattr(shared_content, "RECENT_DIGESTS", 10, raising=False)
    indexer = reader(image := manifest(LAYER))
    shared = shared_content.SharedContent(allows_tag=lambda _tag: True, indexer=indexer, state_dir=None)
    shared.report_to(SimpleNamespace(on_shared=lambda *_: None, on_withheld=lambda _: None))
    nursery.start_soon(indexer.run)
    indexer.enqueue(ImageChanged(Reference.parse(str(SHOWN)), Digest.of(image), 0.0))
    await settle()
    stored, *others = (Digest.of(bytes(size)) for size in range(100))
    indexer.allowed.add([stored])
    shared.blob_added(stored, 1, is_hidden=False)

    for digest in others:
        indexer.allowed.add([digest])
        if were_stored:
            shared.blob_added(digest, 1, is_hidden=False)
            shared.blob_removed(digest)

    assert not any(map(indexer.allowed.is_allowed, others[:-20]))
    assert all(map(indexer.allowed.is_allowed, [stored, Digest.of(LAYER), *others[-10:]]))


async def test_forgetting_a_removed_image_exposes_no_private_layer(nodes, monkeypatch):
    monkeypatch.setattr(shared_content, "RECENT_DIGESTS", 10, raising=False)
    lookup, allowed = await holder(nodes, [SHOWN, HIDDEN])
    for name in (SHOWN, HIDDEN):
        await lookup.on_content(ImageRemoved(Reference.parse(str(name))))

    allowed.add(Digest.of(bytes(size)) for size in range(100))
    allowed.add([Digest.of(SECRET), Digest.of(CONFIG)])

    assert [one for one in (DECOY, SECRET, CONFIG, LAYER) if lookup.is_shared(Digest.of(one))] == [LAYER]
