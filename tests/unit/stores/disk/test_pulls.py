"""The space that the mirror frees before a pull or a prefetch writes anything."""

import math
from contextlib import nullcontext

import pytest
import trio

from fakes.disk_node import FLOOR, FLOOR_WITH_IMPORT, LAYER_BYTES, PULL_BYTES, Image, layer
from spegel_gossip.interfaces.content import local_manifest
from spegel_gossip.interfaces.pulling import PullFailedError
from spegel_gossip.stores.containerd.disk.prefetch_room import PrefetchRoom
from spegel_gossip.stores.containerd.disk.pulls import PROTECT_TIMEOUT
from spegel_gossip.stores.containerd.disk.space import EXPANSION
from spegel_gossip.stores.containerd.service import ContainerdService

APP_WITH_PLUGIN = Image("base", "app", "plugin")
APP = Image("base", "app")
BASE = Image("base")
OTHER = Image("other")

APP_PULL_BYTES = len(APP.layers) * PULL_BYTES


def crowd(node):
    """Fill the disk to its floor with copies, so that `freed` shows how much a pull has asked for."""
    more_than_any_pull = 4 * PULL_BYTES
    for number in range(more_than_any_pull // LAYER_BYTES):
        node.add_copy(f"copy {number}")
    node.free = FLOOR


def freed(node):
    return node.free - FLOOR


@pytest.mark.parametrize(
    ("image", "requested", "size"),
    [
        pytest.param(APP_WITH_PLUGIN, layer("base"), 3 * PULL_BYTES, id="all layers"),
        pytest.param(
            APP_WITH_PLUGIN, layer("plugin"), PULL_BYTES, id="the lower layers are unpacked already"
        ),
        pytest.param(APP_WITH_PLUGIN, APP_WITH_PLUGIN.id, 0, id="only the config"),
        pytest.param(APP_WITH_PLUGIN, layer("unrelated"), 0, id="a blob of no manifest"),
        pytest.param(Image("base", layer_type="tar"), layer("base"), 2 * LAYER_BYTES, id="uncompressed"),
    ],
)
@pytest.mark.parametrize("may_discard", [True, False])
async def test_space_is_freed_before_the_first_blob_is_served(node, may_discard, image, requested, size):
    await node.start(may_discard=may_discard)
    await node.begin_pull(image)
    crowd(node)

    await node.space.protect(requested)

    assert freed(node) == size


async def test_concurrent_pulls_get_space_for_all_that_they_have_yet_to_write(node):
    await node.begin_pull(APP)
    node.commit(APP, layer("app"))
    await node.download("base", offset=LAYER_BYTES)
    await node.begin_pull(OTHER)
    crowd(node)

    await node.space.protect(layer("other"))

    assert freed(node) == 3 * PULL_BYTES - 2 * LAYER_BYTES


async def test_a_shared_layer_counts_for_the_newest_manifest_only(node):
    await node.add_unseen(APP_WITH_PLUGIN)
    await node.begin_pull(BASE)
    crowd(node)

    await node.space.protect(layer("base"))

    assert freed(node) == PULL_BYTES


async def test_a_pull_does_not_cost_the_layers_that_it_needs(node):
    await node.pull(Image("app"), OTHER)
    await node.begin_pull(APP)
    node.free = FLOOR + LAYER_BYTES

    await node.space.protect(layer("base"))

    assert node.layers == {"app"}


async def test_a_pull_that_bypasses_the_mirror_is_seen_by_its_download(node):
    await node.begin_pull(APP)

    await node.download("base")

    node.end_pull(APP)
    assert node.layers == {"base", "app"}


async def test_an_image_is_prepared_once_for_each_pull(node):
    await node.begin_pull(APP)
    await node.space.protect(layer("base"))
    node.store.calls.clear()
    await node.space.protect(layer("app"))
    assert node.store.calls == {}

    node.drop_lease(APP)
    await node.begin_pull(APP)
    crowd(node)
    await node.space.protect(APP.id)
    await node.space.protect(layer("base"))
    assert freed(node) == APP_PULL_BYTES


async def test_the_next_request_retries_after_containerd_has_failed(node):
    await node.begin_pull(BASE)
    for is_running in False, True:
        node.containerd.is_running = is_running
        await node.space.protect(layer("base"))

    node.end_pull(BASE)
    assert node.layers == {"base"}


async def test_a_request_waits_briefly_for_a_hung_containerd_and_not_for_a_stopped_task(node):
    node.store.delays[ContainerdService.manifests] = math.inf
    with trio.fail_after(PROTECT_TIMEOUT + 0.01):
        await node.space.protect(layer("base"))

    node.stop()
    await node.settle()
    with trio.fail_after(0.01):
        await node.space.protect(layer("base"))


async def test_a_prefetch_without_a_pull_gets_space_for_the_layers_that_no_image_has(node):
    await node.add_unseen(BASE)
    await node.begin_pull(APP_WITH_PLUGIN)
    crowd(node)

    await node.space.reserve(
        APP_WITH_PLUGIN.digest, (await local_manifest(node.store, APP_WITH_PLUGIN.digest)).layers
    )

    assert freed(node) == 2 * PULL_BYTES


async def prefetch(node, image, *, pulled=None, knows_root=True):
    """Guard the prefetch of `image`, while containerd requests the last layer of the image `pulled`."""
    pulled = pulled or image
    with PrefetchRoom(node.space).guard(image.reference, lambda: image.digest if knows_root else None):
        await node.begin_pull(pulled)
        await node.space.protect(layer(pulled.layer_names[-1]))


def refused():
    return pytest.raises(PullFailedError, match="--force")


@pytest.mark.parametrize(
    ("others", "least_free"),
    [
        pytest.param([], FLOOR + APP_PULL_BYTES, id="an empty node"),
        pytest.param(["run"], FLOOR + APP_PULL_BYTES - LAYER_BYTES, id="a kept layer"),
        pytest.param(["add_spare"], FLOOR + APP_PULL_BYTES - LAYER_BYTES, id="a spare"),
        pytest.param(["add_unseen"], FLOOR + APP_PULL_BYTES - EXPANSION * LAYER_BYTES, id="an unused image"),
        pytest.param(
            ["add_unseen", "add_import"],
            FLOOR_WITH_IMPORT + APP_PULL_BYTES,
            id="an unused image beside an import",
        ),
    ],
)
async def test_a_prefetch_is_refused_only_if_no_safe_removal_makes_room(node, others, least_free):
    for add, name in zip(others, ["first", "second"], strict=False):
        await getattr(node, add)(Image(name))
    before = node.layers

    node.free = least_free - 1
    with refused():
        await prefetch(node, APP)
    await node.review()
    assert node.layers == before

    node.free = least_free
    await prefetch(node, APP)


@pytest.mark.parametrize(
    ("pulled", "knows_root"),
    [(BASE, True), (BASE, False), (Image("other", name="base:v2"), True), (OTHER, False)],
)
async def test_a_prefetch_is_not_refused_for_the_pull_of_a_pod(node, pulled, knows_root):
    await node.start(may_discard=False)
    node.free = FLOOR

    with refused() if pulled is BASE else nullcontext():
        await prefetch(node, BASE, pulled=pulled, knows_root=knows_root)


async def test_a_disk_that_cannot_be_measured_refuses_no_prefetch(node):
    node.store.directory, node.free = None, 0

    await prefetch(node, BASE)


async def test_a_refused_prefetch_frees_nothing_unless_its_download_continues(node):
    crowd(node)
    with refused():
        await prefetch(node, APP)
    await node.space.protect(layer("base"))  # containerd has not noticed the cancellation yet
    await node.download("base")
    await node.space.protect(layer("unrelated"))
    await node.review()
    assert freed(node) == 0

    await node.download("base", offset=1)
    assert freed(node) == 2 * PULL_BYTES
