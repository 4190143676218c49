"""Which images a node lists, how much space its copies count for, and when a copy is deleted."""

from dataclasses import replace

import pytest
import trio

from integration.stores.copies.apps import (
    FOR_ARM,
    LAYER_BYTES,
    PULLED_AT,
    TOOL,
    V1,
    V2,
    WITH_INDEX,
    WITH_INVALID_CONFIG,
    App,
    layers_among,
)
from integration.stores.copies.node import A_WHILE, FLOOR, INODE_FLOOR, MOMENT, wall_clock
from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.interfaces.pulling import CopyProgress
from spegel_gossip.interfaces.spares import CopySpaceError, Priority
from spegel_gossip.stores.containerd.copies.records import CopyKind
from spegel_gossip.stores.containerd.disk.rule import Rank
from spegel_gossip.stores.containerd.disk.space import EXPANSION
from spegel_gossip.stores.images import ManifestCache


async def listing(node):
    """Return the state of each image, by its key."""
    await node.spares.refresh()
    return {
        key: {state for state in ("spare", "used", "complete") if getattr(local, f"is_{state}")}
        for key, local in node.spares.images.items()
    }


def size_of(image):
    return sum(blob.size for blob in image.blobs)


async def test_each_image_is_listed_once_after_a_restart(node):
    await node.pull(WITH_INDEX)
    await node.add(V1.packed)
    await node.add(V1.warm)
    await node.prefetched.add(TOOL.packed, CopyProgress())

    node.restart()

    assert await listing(node) == {
        WITH_INDEX.packed.key: {"used", "complete"},
        V1.packed.key: {"spare", "complete"},
        V1.warm.key: {"spare", "complete"},
    }


async def test_an_image_that_has_only_a_digest_for_a_name_is_listed(node):
    await node.pull(V1)
    node.containerd.delete_image(V1.name)

    await node.spares.refresh()

    assert [one.image.name.digest for one in node.spares.images.values()] == [V1.packed.root.digest]


async def test_a_copy_that_an_operator_has_tagged_is_an_ordinary_image(node):
    await node.add(V1.packed)
    [record] = node.containerd.images.values()

    node.containerd.put_image(V1.name, record.target, record.labels)
    await trio.sleep(MOMENT)

    assert "used" in (await listing(node))[V1.packed.key]


async def test_a_spare_of_release_0_3_loses_its_tag_and_keeps_its_layers(node):
    app = App("warm-up:v1", ["tool"])  # Its repository begins like the name of a warm copy.
    await node.add(app.packed)
    name, record = node.containerd.images.popitem()
    node.containerd.images[":".join(name.rsplit("/", 1))] = record

    node.restart()

    assert await listing(node) == {app.packed.key: {"spare", "complete"}}
    assert list(node.containerd.images) == [name]


async def test_a_spare_is_deleted_once_a_pulled_image_holds_its_layers(node):
    await node.add(V1.packed)
    await node.pull(V1)

    assert await listing(node) == {V1.packed.key: {"used", "complete"}}
    assert node.copy_kinds == []


async def test_a_spare_restores_the_layers_that_containerd_has_discarded(node):
    node.containerd.discards_layers = True
    await node.pull(V1)
    assert await listing(node) == {V1.packed.key: {"used"}}

    await node.add(V1.packed)

    assert await listing(node) == {V1.packed.key: {"spare", "used", "complete"}}


@pytest.mark.parametrize(
    ("image", "left"), [(V1.warm, ["base", "v1"]), (V1.packed, [])], ids=["warm", "packed"]
)
async def test_only_a_warm_copy_leaves_its_layers_to_a_pull_that_would_discard_them(node, image, left):
    node.containerd.discards_layers = True
    await node.add(image)
    await node.pull(V1)
    assert "spare" in (await listing(node))[image.key]

    await node.spares.remove(image)

    assert node.copy_kinds == []
    assert node.stored_layers == left


async def test_a_pull_that_overtakes_a_warm_copy_keeps_its_layers_although_the_copy_fails(node):
    node.containerd.discards_layers = True
    node.disk.delays["extract base"] = A_WHILE
    node.failing_call = "Images/Create"

    with pytest.raises(ContentStoreError):
        async with node.adding(V1.warm):
            await node.pull(V1)

    assert node.stored_layers == ["base", "v1"]


async def test_only_a_removal_by_another_program_is_reported_as_an_eviction(node):
    for app in V1, V2, TOOL:
        await node.add(app.packed)

    await node.spares.remove(V1.packed)
    await node.remove_image(CopyKind.PACKED.record_name(V2.packed))

    assert list(await listing(node)) == [TOOL.packed.key]
    assert node.evicted == [V2.packed]


async def test_an_idle_refresh_makes_no_call(node):
    await node.pull(WITH_INDEX)
    await node.add(V1.warm)
    await trio.sleep(MOMENT)
    await node.spares.refresh()
    node.calls.clear()

    await node.spares.refresh()

    assert not node.calls


async def test_a_node_that_warms_nothing_lists_its_warm_images_and_never_calls_the_snapshotter(node):
    await node.add(V1.warm)
    node.restart(warms_images=False)
    node.calls.clear()

    assert list(await listing(node)) == [V1.warm.key]
    assert node.spares.obstacle is None
    assert not node.spares.is_waiting_for_pull
    with pytest.raises(ContentStoreError):
        await node.add(V2.warm)
    assert not any(call.startswith("Snapshots/") for call in node.calls)


async def test_a_snapshots_size_is_estimated_until_containerd_reports_it(node):
    await node.add(TOOL.warm)
    await trio.sleep(MOMENT)
    node.restart()

    for node.failing_call, size in ("Snapshots/Usage", EXPANSION * LAYER_BYTES), (None, LAYER_BYTES):
        await node.spares.refresh()
        [copy] = node.spares.stored_copies()
        assert (copy.rank, sum(copy.snapshots.values())) == (Rank.WARM_IMAGE, size)


@pytest.mark.parametrize(
    ("image", "discards_layers", "blobs", "snapshots"),
    [
        pytest.param(V2.packed, False, ["v2"], [], id="packed"),
        pytest.param(V2.packed, True, ["base", "v2"], [], id="packed, with a restored base"),
        pytest.param(V2.warm, True, ["v2"], ["v2"], id="warm"),
    ],
)
async def test_a_copy_counts_only_for_what_it_adds_to_the_pulled_images(
    node, image, discards_layers, blobs, snapshots
):
    node.containerd.discards_layers = discards_layers
    await node.pull(V1)

    await node.add(image)

    [copy] = node.spares.stored_copies()
    assert (layers_among(copy.blobs), layers_among(copy.snapshots)) == (blobs, snapshots)


async def test_an_unfinished_copy_counts_for_what_has_arrived(node):
    base, top = (layer.digest for layer in V1.layers.values())
    node.peers.delays["v1"] = A_WHILE

    async with node.adding(V1.warm):
        await trio.sleep(A_WHILE)
        [copy] = node.spares.stored_copies()

    assert copy.rank is Rank.UNFINISHED_COPY
    assert (copy.blobs[base], copy.blobs[top]) == (LAYER_BYTES, LAYER_BYTES / 2)
    assert copy.snapshots == {base: EXPANSION * LAYER_BYTES, top: 0}


async def test_a_copy_fits_only_above_the_floors_of_space_and_inodes(node):
    await node.spares.refresh()
    node.disk.free = FLOOR + size_of(V1.packed)
    assert node.spares.fits([V1.packed], Priority.USED)
    assert not node.spares.fits([V1.warm], Priority.WARM)

    node.disk.free_inodes = INODE_FLOOR - 1
    assert not node.spares.fits([V1.packed], Priority.USED)


async def test_a_new_copy_displaces_one_of_a_lower_priority(node):
    await node.add(WITH_INDEX.packed, Priority.USED)
    await node.add(V1.packed, Priority.USED)
    node.spares.rank(V1.packed, Priority.UNUSED)
    node.disk.free = FLOOR

    await node.add(TOOL.packed, Priority.USED)

    assert node.stored_layers == ["multi", "tool"]
    assert (node.given_up, node.evicted) == ([V1.packed], [])


@pytest.mark.parametrize(("resource", "floor"), [("free", FLOOR), ("free_inodes", INODE_FLOOR)])
async def test_a_running_copy_ends_when_the_disk_falls_below_a_floor(node, resource, floor):
    node.peers.delays["v1"] = A_WHILE

    with pytest.raises(CopySpaceError):
        async with node.adding(V1.warm):
            setattr(node.disk, resource, floor - 1)

    assert not node.contents
    assert not node.spares.stored_copies()


async def test_a_pull_gets_the_space_of_a_running_copy_before_it_begins(node):
    node.peers.delays["v1"] = A_WHILE

    async def copy():
        with pytest.raises(CopySpaceError):
            await node.add(V1.packed)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy)
        await trio.sleep(MOMENT)
        await node.keeper.make_room(pull=node.disk.free)
        assert not node.contents


async def test_a_copy_is_dated_by_its_arrival_and_only_on_its_own_platform(node):
    await node.add(FOR_ARM.packed)
    await node.add(V1.warm)
    arrived_at = wall_clock()
    await trio.sleep(A_WHILE)

    assert (await node.spares.dates(V1.warm)).stored_at == pytest.approx(arrived_at, abs=MOMENT)
    assert await node.spares.dates(FOR_ARM.packed) is None
    assert await node.spares.dates(V2.packed) is None


async def test_an_image_is_described_from_the_store_and_completed_from_peers(node):
    image = WITH_INDEX.packed
    assert await node.spares.describe(image.name, image.root.digest) == []
    assert await node.spares.with_layers(replace(image, parts=image.parts[:1])) == image

    await node.pull(WITH_INDEX)

    assert [one.blobs for one in await node.spares.describe(image.name, image.root.digest)] == [image.blobs]


async def test_a_new_listing_does_not_read_or_measure_an_unchanged_image_again(node):
    await node.add(V1.warm)
    await node.add(TOOL.packed)
    dates = await node.spares.dates(V1.warm)
    for digest in V1.warm.parts[0].digest, TOOL.packed.manifest.digest:
        node.containerd.corrupt(str(digest))  # A second read would now fail.
    await node.pull(V2)
    node.calls.clear()

    assert TOOL.packed.key in await listing(node)
    assert await node.spares.dates(V1.warm) == dates
    assert node.calls == {"Images/List": 1}


async def test_a_spare_keeps_its_priority_in_a_new_listing(node):
    await node.add(V1.packed, Priority.UNUSED)
    await node.add(TOOL.packed, Priority.USED)

    assert [copy.rank for copy in node.spares.stored_copies()] == [Rank.UNUSED_SPARE, Rank.USED_SPARE]


async def lists_again(node):
    node.calls.clear()
    await node.spares.refresh()
    return "Images/List" in node.calls


@pytest.mark.parametrize("part", ["manifest", "config"])
async def test_the_images_are_listed_again_after_a_stored_document_could_not_be_read(node, part, monkeypatch):
    monkeypatch.setattr(ManifestCache, "verified", lambda *_: None)  # as after an eviction
    await node.pull(V1)
    node.containerd.corrupt(getattr(V1.built, part)["digest"])
    await node.spares.refresh()
    await node.spares.dates(V1.packed)

    assert await lists_again(node)


async def test_the_images_are_listed_again_until_cri_has_named_its_snapshotter(node):
    node.failing_call = "ImageService/ImageFsInfo"
    await node.spares.refresh()
    node.failing_call = None

    assert await lists_again(node)
    assert not await lists_again(node)


async def test_an_absent_or_invalid_config_is_no_reason_to_list_the_images_again(node):
    await node.pull(WITH_INVALID_CONFIG)
    await node.spares.refresh()

    for image in WITH_INVALID_CONFIG.packed, V1.packed, replace(V1.packed, parts=()):
        assert await node.spares.dates(image) is None
    assert not await lists_again(node)


async def test_a_copy_whose_manifest_is_not_stored_yet_is_dated_by_the_original(node):
    node.peers.delays["v1"] = MOMENT

    async with node.adding(V1.packed):
        assert (await node.spares.dates(V1.packed)).stored_at == PULLED_AT


@pytest.mark.parametrize(
    ("image", "free_inodes"), [(V1.warm, INODE_FLOOR), (V1.packed, INODE_FLOOR - 1)], ids=["warm", "packed"]
)
async def test_a_running_copy_continues_at_the_floor_of_inodes_and_a_packed_copy_even_below(
    node, image, free_inodes
):
    await node.spares.refresh()
    node.peers.delays["v1"] = MOMENT

    async with node.adding(image):
        node.disk.free_inodes = free_inodes

    assert node.stored_layers == ["base", "v1"]


async def test_a_spare_that_a_pull_has_just_replaced_is_not_given_up(node):
    await node.add(V1.packed)
    [copy] = node.spares.stored_copies()
    await node.pull(V1)
    await node.spares.refresh()

    await node.spares.give_up(copy)

    assert node.given_up == []
