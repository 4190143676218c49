"""Which layers stay on a node whose containerd discards them."""

import pytest

from fakes.disk_node import FLOOR, Image, layer
from spegel_gossip.stores.containerd.disk.labels import KEEP_LABEL, release_all
from spegel_gossip.stores.containerd.service import ContainerdService

A, B, AB, AC = map(Image, ["a", "b", "ab", "ac"])


def own_labels(node):
    return [key for blob in node.containerd.blobs.values() for key in blob.labels if "spegel-gossip" in key]


@pytest.mark.parametrize("may_discard", [True, False])
async def test_layers_outlast_a_restart_and_go_with_their_last_image(node, may_discard):
    await node.pull(AB, AC)
    assert node.runtime.label_writes == 2

    await node.start(may_discard=may_discard)
    assert node.layers == "abc"

    node.remove(AB)
    await node.review()
    assert node.layers == "ac"
    assert {one.digest for one in node.labels.kept} == {layer("a"), layer("c")}
    assert node.store.calls[ContainerdService.images] == 0


@pytest.mark.parametrize(
    ("settings", "free", "free_inodes", "kept"),
    [
        ({}, FLOOR + 20, 16, "ab"),
        ({}, FLOOR + 19, 16, ""),
        ({}, 900, 15, ""),
        ({"layer_budget": 20}, 900, 100, "ab"),
        ({"layer_budget": 19}, 900, 100, ""),
        ({"keeps_layers": False}, 900, 100, ""),
    ],
)
async def test_all_layers_of_an_image_are_kept_or_none(node, settings, free, free_inodes, kept):
    await node.start(**settings)
    node.free, node.free_inodes = free, free_inodes

    await node.run(AB)

    assert (node.layers, node.runtime.collections) == (kept, 0)


async def test_layers_that_containerd_keeps_itself_are_neither_labelled_nor_counted(node):
    await node.pull(A)
    node.containerd.discards_layers = False

    await node.pull(AB)
    await node.fill_to(0)

    assert (node.layers, node.runtime.label_writes, node.labels.kept) == ("ab", 1, [])


async def test_a_pull_that_needs_no_blob_can_be_kept_by_its_manifest(node):
    await node.begin_pull(A)
    await node.begin_pull(B)

    await node.keeper.keep(B.digest)

    node.end_pull(A)
    node.end_pull(B)
    assert node.layers == "b"


async def test_a_damaged_manifest_or_label_does_not_stop_the_keeper(node):
    await node.add_unseen(damaged := Image("z"))
    node.store.content[damaged.digest] = b"damaged"
    node.containerd.blobs[str(damaged.digest)].labels[f"{KEEP_LABEL}0"] = "no digest"

    await node.keeper.keep(damaged.digest)
    await node.pull(A, B)
    await node.fill_to(150)

    assert node.layers == "b"


@pytest.mark.parametrize(
    ("settings", "names", "kept"),
    [
        ({"keeps_layers": False}, ["x:v1"], ""),
        ({"excluded": ["/x"]}, ["x:v1"], "ac"),
        ({"excluded": ["/x"]}, ["x:v1", "y:v1"], "abc"),
        ({"excluded": ["/x"]}, [f"x@{AB.digest}"], "ac"),
        ({"excluded": ["/x"]}, [f"y@{AB.digest}"], "abc"),
        ({"excluded": ["/x:v1"]}, ["x:v1", f"x@{AB.digest}"], "ac"),
    ],
)
async def test_layers_are_released_if_the_settings_exclude_every_name_of_their_image(
    node, settings, names, kept
):
    await node.pull(AB, AC)
    del node.containerd.images[AB.name], node.containerd.images[f"registry.test/ab@{AB.digest}"]
    for name in names:
        node.containerd.put_image(f"registry.test/{name}", AB.root)

    await node.start(**settings)

    assert node.layers == kept


async def test_the_uninstall_removes_every_label_and_frees_the_layers(node):
    await node.pull(AB)
    await node.add_import(Image("i"))
    node.stop()

    assert await node.store.call(release_all) == 2

    assert (node.layers, own_labels(node)) == ("i", [])


async def test_only_running_images_that_were_pulled_since_the_install_are_expected_whole(node):
    node.runtime.running.append(A)
    await node.add_unseen(A)
    assert await node.labels.expected_manifests() == set()
    assert node.store.calls[ContainerdService.images_in_use] == 0

    await node.run(AB)
    await node.pull(AC)
    assert await node.labels.expected_manifests() == {AB.digest}

    await node.start(keeps_layers=False)
    assert await node.labels.expected_manifests() == set()
