"""Which layers stay on a node whose containerd discards them."""

import pytest

from fakes.disk_node import FLOOR, INODE_FLOOR, INODES, LAYER_BYTES, ONE_LAYER_SHORT, PLENTY, Image, layer
from spegel_gossip.stores.containerd.disk.labels import KEEP_LABEL, release_all
from spegel_gossip.stores.containerd.service import ContainerdService

WEB = Image("base", "web")
API = Image("base", "api")
BASE = Image("base")
OLDER = Image("older")
NEWER = Image("newer")

WEB_BYTES = len(WEB.layers) * LAYER_BYTES


def own_labels(node):
    return [key for blob in node.containerd.blobs.values() for key in blob.labels if "spegel-gossip" in key]


@pytest.mark.parametrize("may_discard", [True, False])
async def test_layers_outlast_a_restart_and_go_with_their_last_image(node, may_discard):
    await node.pull(WEB, API)
    assert node.runtime.label_writes == 2

    await node.start(may_discard=may_discard)
    assert node.layers == {"base", "web", "api"}

    node.remove(WEB)
    await node.review()
    assert node.layers == {"base", "api"}
    assert {one.digest for one in node.labels.kept} == {layer("base"), layer("api")}
    assert node.store.calls[ContainerdService.images] == 0


@pytest.mark.parametrize(
    ("settings", "free", "free_inodes", "kept"),
    [
        ({}, FLOOR + WEB_BYTES, INODE_FLOOR, {"base", "web"}),
        ({}, FLOOR + WEB_BYTES - 1, INODE_FLOOR, set()),
        ({}, PLENTY, INODE_FLOOR - 1, set()),
        ({"layer_budget": WEB_BYTES}, PLENTY, INODES, {"base", "web"}),
        ({"layer_budget": WEB_BYTES - 1}, PLENTY, INODES, set()),
        ({"keeps_layers": False}, PLENTY, INODES, set()),
    ],
)
async def test_all_layers_of_an_image_are_kept_or_none(node, settings, free, free_inodes, kept):
    await node.start(**settings)
    node.free, node.free_inodes = free, free_inodes

    await node.run(WEB)

    assert (node.layers, node.runtime.collections) == (kept, 0)


async def test_layers_that_containerd_keeps_itself_are_neither_labelled_nor_counted(node):
    await node.pull(BASE)
    node.containerd.discards_layers = False

    await node.pull(WEB)
    await node.fill_to(free=0)

    assert (node.layers, node.runtime.label_writes, node.labels.kept) == ({"base", "web"}, 1, [])


async def test_a_pull_that_needs_no_blob_can_be_kept_by_its_manifest(node):
    await node.begin_pull(OLDER)
    await node.begin_pull(NEWER)

    await node.keeper.keep(NEWER.digest)

    node.end_pull(OLDER)
    node.end_pull(NEWER)
    assert node.layers == {"newer"}


async def test_a_damaged_manifest_or_label_does_not_stop_the_keeper(node):
    await node.add_unseen(damaged := Image("damaged"))
    node.store.content[damaged.digest] = b"damaged"
    node.containerd.blobs[str(damaged.digest)].labels[f"{KEEP_LABEL}0"] = "no digest"

    await node.keeper.keep(damaged.digest)
    await node.pull(OLDER, NEWER)
    await node.fill_to(free=ONE_LAYER_SHORT)

    assert node.layers == {"newer"}


@pytest.mark.parametrize(
    ("settings", "names", "kept"),
    [
        ({"keeps_layers": False}, ["secret:v1"], set()),
        ({"excluded": ["/secret"]}, ["secret:v1"], {"base", "api"}),
        ({"excluded": ["/secret"]}, ["secret:v1", "public:v1"], {"base", "web", "api"}),
        ({"excluded": ["/secret"]}, [f"secret@{WEB.digest}"], {"base", "api"}),
        ({"excluded": ["/secret"]}, [f"public@{WEB.digest}"], {"base", "web", "api"}),
        ({"excluded": ["/secret:v1"]}, ["secret:v1", f"secret@{WEB.digest}"], {"base", "api"}),
    ],
)
async def test_layers_are_released_if_the_settings_exclude_every_name_of_their_image(
    node, settings, names, kept
):
    await node.pull(WEB, API)
    del node.containerd.images[WEB.name], node.containerd.images[f"registry.test/web@{WEB.digest}"]
    for name in names:
        node.containerd.put_image(f"registry.test/{name}", WEB.root)

    await node.start(**settings)

    assert node.layers == kept


async def test_the_uninstall_removes_every_label_and_frees_the_layers(node):
    await node.pull(WEB)
    await node.add_import(Image("imported"))
    node.stop()

    assert await node.store.call(release_all) == len(WEB.layers)

    assert (node.layers, own_labels(node)) == ({"imported"}, [])


async def test_only_running_images_that_were_pulled_since_the_install_are_expected_whole(node):
    node.runtime.running.append(BASE)
    await node.add_unseen(BASE)
    assert await node.labels.expected_manifests() == set()
    assert node.store.calls[ContainerdService.images_in_use] == 0

    await node.run(WEB)
    await node.pull(API)
    assert await node.labels.expected_manifests() == {WEB.digest}

    await node.start(keeps_layers=False)
    assert await node.labels.expected_manifests() == set()
