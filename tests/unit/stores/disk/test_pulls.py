"""The space that the mirror frees before a pull or a prefetch writes anything."""

import math
from contextlib import nullcontext

import pytest
import trio

from fakes.disk_node import FLOOR, LAYER_BYTES, PULL_BYTES, Image, layer
from spegel_gossip.interfaces.content import local_manifest
from spegel_gossip.interfaces.pulling import PullFailedError
from spegel_gossip.stores.containerd.disk.prefetch_room import PrefetchRoom
from spegel_gossip.stores.containerd.disk.pulls import PROTECT_TIMEOUT
from spegel_gossip.stores.containerd.service import ContainerdService

A, B, AB, ABC = map(Image, ["a", "b", "ab", "abc"])


def crowd(node):
    """Fill the disk to its floor with copies, so that `freed` shows how much a pull has asked for."""
    for letter in "ABCDEFGHIJKLMNOP":
        node.add_copy(letter)
    node.free = FLOOR


def freed(node):
    return node.free - FLOOR


@pytest.mark.parametrize(
    ("image", "requested", "size"),
    [
        pytest.param(ABC, layer("a"), 3 * PULL_BYTES, id="all layers"),
        pytest.param(ABC, layer("c"), PULL_BYTES, id="the lower layers are unpacked already"),
        pytest.param(ABC, ABC.id, 0, id="only the config"),
        pytest.param(ABC, layer("z"), 0, id="a blob of no manifest"),
        pytest.param(Image("a", layer_type="tar"), layer("a"), 2 * LAYER_BYTES, id="uncompressed"),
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
    await node.begin_pull(AB)
    node.commit(AB, layer("b"))
    await node.download("a", offset=LAYER_BYTES)
    await node.begin_pull(Image("c"))
    crowd(node)

    await node.space.protect(layer("c"))

    assert freed(node) == 3 * PULL_BYTES - 2 * LAYER_BYTES


async def test_a_shared_layer_counts_for_the_newest_manifest_only(node):
    await node.add_unseen(ABC)
    await node.begin_pull(A)
    crowd(node)

    await node.space.protect(layer("a"))

    assert freed(node) == PULL_BYTES


async def test_a_pull_does_not_cost_the_layers_that_it_needs(node):
    await node.pull(B, Image("c"))
    await node.begin_pull(AB)
    node.free = FLOOR + LAYER_BYTES

    await node.space.protect(layer("a"))

    assert node.layers == "b"


async def test_a_pull_that_bypasses_the_mirror_is_seen_by_its_download(node):
    await node.begin_pull(AB)

    await node.download("a")

    node.end_pull(AB)
    assert node.layers == "ab"


async def test_an_image_is_prepared_once_for_each_pull(node):
    await node.begin_pull(AB)
    await node.space.protect(layer("a"))
    node.store.calls.clear()
    await node.space.protect(layer("b"))
    assert node.store.calls == {}

    node.drop_lease(AB)
    await node.begin_pull(AB)
    crowd(node)
    await node.space.protect(AB.id)
    await node.space.protect(layer("a"))
    assert freed(node) == 2 * PULL_BYTES


async def test_the_next_request_retries_after_containerd_has_failed(node):
    await node.begin_pull(A)
    for is_running in False, True:
        node.containerd.is_running = is_running
        await node.space.protect(layer("a"))

    node.end_pull(A)
    assert node.layers == "a"


async def test_a_request_waits_briefly_for_a_hung_containerd_and_not_for_a_stopped_task(node):
    node.store.delays[ContainerdService.manifests] = math.inf
    with trio.fail_after(PROTECT_TIMEOUT + 0.01):
        await node.space.protect(layer("a"))

    node.stop()
    await node.settle()
    with trio.fail_after(0.01):
        await node.space.protect(layer("a"))


async def test_a_prefetch_without_a_pull_gets_space_for_the_layers_that_no_image_has(node):
    await node.add_unseen(A)
    await node.begin_pull(ABC)
    crowd(node)

    await node.space.reserve(ABC.digest, (await local_manifest(node.store, ABC.digest)).layers)

    assert freed(node) == 2 * PULL_BYTES


async def prefetch(node, image, *, pulled=None, knows_root=True):
    """Guard the prefetch of `image`, while containerd requests the last layer of the image `pulled`."""
    pulled = pulled or image
    with PrefetchRoom(node.space).guard(image.reference, lambda: image.digest if knows_root else None):
        await node.begin_pull(pulled)
        await node.space.protect(layer(pulled.letters[-1]))


def refused():
    return pytest.raises(PullFailedError, match="--force")


@pytest.mark.parametrize(
    ("others", "least_free"),
    [
        pytest.param([], FLOOR + 80, id="an empty node"),
        pytest.param(["run"], FLOOR + 70, id="a kept layer"),
        pytest.param(["add_spare"], FLOOR + 70, id="a spare"),
        pytest.param(["add_unseen"], FLOOR + 50, id="an unused image"),
        pytest.param(["add_unseen", "add_import"], 165 + 80, id="an unused image beside an import"),
    ],
)
async def test_a_prefetch_is_refused_only_if_no_safe_removal_makes_room(node, others, least_free):
    for add, letter in zip(others, "xy", strict=False):
        await getattr(node, add)(Image(letter))
    before = node.layers

    node.free = least_free - 1
    with refused():
        await prefetch(node, AB)
    await node.review()
    assert node.layers == before

    node.free = least_free
    await prefetch(node, AB)


@pytest.mark.parametrize(
    ("pulled", "knows_root"), [(A, True), (A, False), (Image("b", "a:v2"), True), (B, False)]
)
async def test_a_prefetch_is_not_refused_for_the_pull_of_a_pod(node, pulled, knows_root):
    await node.start(may_discard=False)
    node.free = FLOOR

    with refused() if pulled is A else nullcontext():
        await prefetch(node, A, pulled=pulled, knows_root=knows_root)


async def test_a_disk_that_cannot_be_measured_refuses_no_prefetch(node):
    node.store.directory, node.free = None, 0

    await prefetch(node, A)


async def test_a_refused_prefetch_frees_nothing_unless_its_download_continues(node):
    crowd(node)
    with refused():
        await prefetch(node, AB)
    await node.space.protect(layer("a"))  # containerd has not noticed the cancellation yet
    await node.download("a")
    await node.space.protect(layer("z"))
    await node.review()
    assert freed(node) == 0

    await node.download("a", offset=1)
    assert freed(node) == 2 * PULL_BYTES
