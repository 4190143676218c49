"""A private prefetch leaves an unpacked image without a name, until a pod pulls that image."""

from functools import partial

import pytest
import trio

from integration.stores.copies.apps import ENCRYPTED, PULLED_AT, TOOL, V1, V2, WITH_INVALID_CONFIG
from integration.stores.copies.node import MOMENT
from spegel_gossip.interfaces.content import ContentStoreError, ImageChanged
from spegel_gossip.interfaces.pulling import CopyProgress
from spegel_gossip.stores.containerd.copies.records import CopyKind


async def describe_v1(_name, _root):
    return V1.packed


async def test_a_prefetch_from_peers_unpacks_the_image_and_reports_the_bytes_that_were_missing(node):
    await node.pull(V1)
    progress = CopyProgress()

    obstacle = await node.prefetched.add(V2.packed, progress)

    assert not obstacle
    assert node.unpacked_layers == ["base", "v1", "v2"]
    assert V2.name not in node.containerd.images
    missing = sum(blob.size for blob in V2.packed.blobs if blob != V2.layers["base"])
    assert progress.expected == progress.received == missing


@pytest.mark.parametrize(("app", "reason"), [(ENCRYPTED, "only a pull"), (WITH_INVALID_CONFIG, "its config")])
async def test_an_image_that_the_mirror_cannot_unpack_stays_packed(node, app, reason):
    assert reason in await node.prefetched.add(app.packed, CopyProgress())
    assert (node.stored_layers, node.unpacked_layers) == (list(app.layers), [])


async def test_an_image_stays_packed_on_a_node_that_cannot_flush_its_snapshots(node):
    node.containerd.version = "1.6.20"
    node.unmount_snapshots()

    assert "cannot unpack safely" in await node.prefetched.add(TOOL.packed, CopyProgress())
    assert (node.stored_layers, node.unpacked_layers) == (["tool"], [])


async def test_a_prefetch_by_a_pull_keeps_the_snapshots_but_neither_a_name_nor_the_manifest(node):
    await node.pull(TOOL)
    earlier_names = set(node.containerd.images)

    root = await node.prefetched.pull_unnamed(V1.packed.name, partial(node.pull, V1), describe_v1)

    assert root == V1.packed.root.digest
    assert set(node.containerd.images) == earlier_names | {CopyKind.PREFETCHED.record_name(V1.packed)}
    assert str(root) not in node.containerd.blobs
    assert node.unpacked_layers == ["base", "tool", "v1"]


async def test_a_prefetch_fails_if_the_kubelet_removes_the_image_at_once(node):
    async def pull():
        await node.pull(V1)
        await node.remove_image(V1.name)

    with pytest.raises(ContentStoreError, match="removed right after its pull"):
        await node.prefetched.pull_unnamed(V1.packed.name, pull, describe_v1)


async def test_an_image_counts_as_pulled_only_under_its_own_name_and_digest(node):
    await node.pull(V1)

    assert await node.prefetched.has_pulled(V1.packed.name, V1.packed.root.digest)
    assert not await node.prefetched.has_pulled(V1.packed.name, V2.packed.root.digest)
    assert not await node.prefetched.has_pulled(TOOL.packed.name, V1.packed.root.digest)


async def test_a_pods_pull_replaces_only_the_prefetched_copy_of_its_image_and_keeps_the_layers(node, nursery):
    node.containerd.discards_layers = True
    nursery.start_soon(node.prefetched.run, describe_v1)
    for app in V1, TOOL:
        await node.prefetched.add(app.packed, CopyProgress())
    await trio.sleep(MOMENT)

    await node.pull(V1)

    assert node.copy_kinds == [CopyKind.PREFETCHED]
    assert node.stored_layers == ["base", "tool", "v1"]
    await node.remove_image(V1.name)
    assert node.stored_layers == node.unpacked_layers == ["tool"]


async def test_a_pods_pull_leaves_the_other_kinds_of_copy_to_their_owners(node, nursery):
    nursery.start_soon(node.prefetched.run, describe_v1)
    await node.add(V1.warm)
    await node.prefetched.add(V1.packed, CopyProgress())

    await node.pull(V1)

    assert node.copy_kinds == [CopyKind.WARM]


async def test_the_names_stay_until_the_store_has_reported_them_so_that_the_cluster_learns_the_tag(
    node, nursery
):
    prefetched = node.prefetched
    node.restart()  # The store's events now go to another instance.

    nursery.start_soon(prefetched.pull_unnamed, V1.packed.name, partial(node.pull, V1), describe_v1)
    await trio.sleep(2 * MOMENT)
    assert V1.name in node.containerd.images

    await prefetched.on_content(ImageChanged(V1.packed.name, V1.packed.root.digest, PULLED_AT))
    await trio.sleep(MOMENT)
    assert V1.name not in node.containerd.images
