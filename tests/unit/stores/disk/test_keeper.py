"""What the keeper deletes when a disk fills, and what that costs containerd."""

import math

import pytest
import trio

from fakes.disk_node import (
    CONTENT_DIRECTORY,
    FLOOR,
    FLOOR_WITH_IMPORT,
    FLOOR_WITH_UNUSED_IMAGE,
    LAYER_BYTES,
    NEAR_FLOOR,
    ONE_LAYER_SHORT,
    OTHER_FILE_SYSTEM,
    PLENTY,
    Image,
    layer,
)
from spegel_gossip.interfaces.pulling import PULL_TIMEOUT
from spegel_gossip.stores.containerd.disk import keeper
from spegel_gossip.stores.containerd.disk.image_use import FIRST_READ_TIMEOUT
from spegel_gossip.stores.containerd.disk.keeper import (
    FAST_REVIEW_INTERVAL,
    LOOKUP_TIMEOUT,
    REFRESH_INTERVAL,
    REVIEW_INTERVAL,
)
from spegel_gossip.stores.containerd.disk.rule import Limit, Rank
from spegel_gossip.stores.containerd.service import ContainerdService

RUNNING = Image("running")
UNUSED = Image("unused")
OLDER = Image("older")
NEWER = Image("newer")
UNIQUE = Image("unique")
REPLICATED = Image("replicated")
COMPLETE = Image("complete")
ARRIVING = Image("arriving")
NEWEST = Image("newest")
APP = Image("app")
OTHER = Image("other")


async def test_growing_data_costs_unused_layers_then_copies_and_then_layers_in_use(node):
    await node.run(RUNNING)
    await node.pull(UNUSED)
    node.add_copy("spare")

    left = []
    for free in FLOOR, ONE_LAYER_SHORT, ONE_LAYER_SHORT, ONE_LAYER_SHORT:
        await node.fill_to(free=free)
        left.append(node.layers | node.copy_keys)

    assert left == [{"running", "unused", "spare"}, {"running", "spare"}, {"running"}, set()]
    assert {digest: limit for digest, (_, limit) in node.keeper.losses.items()} == {
        layer("running"): Limit.CONTENT_DISK
    }


@pytest.mark.parametrize(
    ("other", "floor"),
    [(None, FLOOR), ("add_unseen", FLOOR_WITH_UNUSED_IMAGE), ("add_import", FLOOR_WITH_IMPORT)],
)
async def test_the_floor_follows_the_images_that_the_kubelet_could_remove(node, other, floor):
    await node.run(RUNNING)
    await node.fill_to(free=NEAR_FLOOR)
    if other:
        await getattr(node, other)(UNUSED)

    await node.fill_to(free=floor)
    assert "running" in node.layers
    await node.fill_to(free=floor - 1)
    assert "running" not in node.layers


async def test_the_floor_is_not_lowered_for_copies_alone(node):
    await node.add_unseen(UNUSED)
    node.add_copy("spare")

    await node.fill_to(free=FLOOR - 1)

    assert node.copy_keys == set()


@pytest.mark.parametrize("use", ["running", "mounted", "pinned"])
async def test_an_image_that_has_just_come_into_use_keeps_its_layers(node, use):
    await node.pull(OLDER, NEWER)
    await node.fill_to(free=NEAR_FLOOR)
    getattr(node.runtime, use).append(OLDER)

    await node.fill_to(free=ONE_LAYER_SHORT)

    assert node.layers == {"older"}


async def test_space_is_freed_while_cri_hangs_and_running_images_go_last(node):
    node.store.delays[ContainerdService.images_in_use] = math.inf
    await node.run(RUNNING)
    await node.pull(UNUSED)

    await node.fill_to(free=ONE_LAYER_SHORT)
    await trio.sleep(FIRST_READ_TIMEOUT)

    assert node.layers == {"running"}


@pytest.mark.parametrize(("lookup_delay", "left"), [(0, {"unique"}), (math.inf, {"replicated"})])
@pytest.mark.parametrize("is_sudden", [False, True])
async def test_a_layer_that_a_peer_holds_goes_first_if_the_lookup_ends_in_time(
    node, is_sudden, lookup_delay, left
):
    node.holders, node.lookup_delay = {layer("replicated"): ["peer"]}, lookup_delay
    await node.pull(UNIQUE, REPLICATED)
    node.add_copy("spare")
    if not is_sudden:
        await node.fill_to(free=NEAR_FLOOR)

    await node.fill_to(free=ONE_LAYER_SHORT)
    await node.review()

    assert (node.layers, node.copy_keys) == (left, {"spare"})


async def test_a_replaced_release_goes_before_an_older_image_that_is_still_the_latest(node):
    await node.pull(OLDER, Image("replaced", name="app:v1"), Image("latest", name="app:v2"))

    await node.fill_to(free=ONE_LAYER_SHORT)

    assert node.layers == {"older", "latest"}


async def test_an_image_that_has_lost_a_layer_loses_the_rest_first(node):
    await node.run(COMPLETE, Image("remaining", "lost"))
    await node.labels.release([layer("lost")])

    await node.fill_to(free=ONE_LAYER_SHORT)

    assert node.layers == {"complete"}


@pytest.mark.parametrize("pull", ["runs", "has ended", "has timed out"])
async def test_the_layers_of_a_pull_count_as_used_only_while_it_runs(node, clock, pull):
    await node.run(RUNNING)
    await node.begin_pull(ARRIVING)
    await node.space.protect(layer("arriving"))
    node.commit(ARRIVING, layer("arriving"))
    if pull == "has ended":
        node.end_pull(ARRIVING)
    elif pull == "has timed out":
        clock.jump(PULL_TIMEOUT + 1)

    await node.fill_to(free=ONE_LAYER_SHORT)
    if pull != "has ended":
        node.end_pull(ARRIVING)

    assert ("arriving" in node.layers) == (pull == "runs")


async def test_the_layers_of_a_failed_pull_do_not_count_as_used(node):
    await node.run(RUNNING)
    await node.pull(UNUSED)
    await node.begin_pull(failed := Image("unused", "failed"))
    await node.space.protect(layer("failed"))
    node.drop_lease(failed)

    await node.fill_to(free=ONE_LAYER_SHORT)

    assert node.layers == {"running"}


async def test_the_budgets_hold_on_a_disk_with_plenty_of_space(node):
    await node.start(layer_budget=2 * LAYER_BYTES, copy_budget=LAYER_BYTES)
    node.add_copy("unneeded", Rank.UNUSED_SPARE)
    node.add_copy("needed")

    await node.run(OLDER, NEWER, NEWEST)

    assert (node.layers, node.copy_keys) == ({"newer", "newest"}, {"needed"})


@pytest.mark.parametrize(
    ("snapshots", "resource"), [(OTHER_FILE_SYSTEM, "free_elsewhere"), (CONTENT_DIRECTORY, "free_inodes")]
)
async def test_a_shortage_among_the_snapshots_costs_only_warm_images(node, snapshots, resource):
    node.snapshots = snapshots
    node.add_copy("spare", Rank.UNUSED_SPARE)
    node.add_copy(
        "warm", Rank.WARM_IMAGE, snapshots={layer("warm"): 3 * LAYER_BYTES}, inodes={layer("warm"): 1}
    )
    await node.pull(APP)
    await node.keeper.use.renew()

    setattr(node, resource, 0)
    await node.review()

    assert (node.layers, node.copy_keys) == ({"app"}, {"spare"})
    assert (node.lookups, node.runtime.collections) == (0, 0)


@pytest.mark.parametrize(
    ("free", "doomed"),
    [
        (FLOOR, set()),
        (ONE_LAYER_SHORT, set()),
        (FLOOR - 2 * LAYER_BYTES, {"unfinished"}),
        (FLOOR - 3 * LAYER_BYTES, {"unfinished", "finished"}),
    ],
)
async def test_an_unfinished_copy_can_ask_whether_it_must_go(node, free, doomed):
    await node.pull(APP)
    await node.keeper.use.renew()
    node.add_copy("unfinished", Rank.UNFINISHED_COPY)
    node.add_copy("finished")

    node.free = free

    assert {key for key in node.copy_keys if node.keeper.must_go(key, node.keeper.measure())} == doomed


async def test_a_deletion_waits_until_containerd_is_back_and_its_content_is_listed(node):
    await node.run(APP)
    node.containerd.is_running = False
    node.store.set_listed(False)
    await node.fill_to(free=ONE_LAYER_SHORT)

    node.containerd.is_running = True
    await node.review()
    assert node.layers == {"app"}

    node.store.set_listed(True)
    await node.review()
    assert node.layers == set()


async def test_a_disk_that_cannot_be_measured_loses_nothing_and_gets_nothing_new(node):
    await node.pull(APP)
    node.store.directory = None

    await node.pull(OTHER)

    assert node.layers == {"app"}


@pytest.mark.parametrize("disk", ["free", "free_elsewhere"])
async def test_the_keeper_remembers_for_a_while_that_the_kubelet_could_collect(node, clock, disk):
    node.snapshots = OTHER_FILE_SYSTEM
    node.keeper.manage(node)

    answers = []
    for free, seconds in (FLOOR, 0), (FLOOR - 1, 0), (PLENTY, 0), (PLENTY, REFRESH_INTERVAL):
        setattr(node, disk, free)
        node.keeper.measure()
        clock.jump(seconds)
        answers.append(node.keeper.may_be_collecting())

    assert answers == [False, True, True, False]


@pytest.mark.parametrize(
    ("images", "free", "per_second"),
    [
        ([], NEAR_FLOOR, 0),
        ([APP], PLENTY, 1 / REVIEW_INTERVAL),
        ([APP], NEAR_FLOOR, 1 / FAST_REVIEW_INTERVAL),
    ],
)
async def test_an_idle_keeper_makes_no_call_and_measures_often_only_near_the_floor(
    node, images, free, per_second
):
    await node.run(*images)
    await node.fill_to(free=free)
    node.measurements = 0
    node.store.calls.clear()

    await node.download("unrelated", offset=LAYER_BYTES // 2)
    await trio.sleep(2)

    assert (node.measurements, node.store.calls) == (2 * per_second, {})


@pytest.mark.parametrize(("free", "reloads"), [(PLENTY, range(3, 5)), (NEAR_FLOOR, range(12, 14))])
async def test_many_kept_layers_are_reloaded_less_often_unless_the_disk_is_filling(
    node, monkeypatch, free, reloads
):
    await node.run(APP, OTHER, OLDER)
    await node.fill_to(free=free)
    monkeypatch.setattr(keeper, "LAYERS_PER_SECOND", 1)
    node.store.calls.clear()

    for _ in range(12):
        node.keeper.note_change()
        await node.review()

    assert node.store.calls[ContainerdService.manifests] in reloads


async def test_a_pull_with_plenty_of_space_costs_no_list_of_containers_and_no_lookup(node):
    await node.run(APP, OTHER)

    assert (node.store.calls[ContainerdService.images_in_use], node.lookups) == (0, 0)


async def test_a_pull_costs_no_call_where_the_mirror_stores_nothing(node):
    await node.start(may_discard=False)
    node.store.calls.clear()

    await node.pull(APP)

    assert node.store.calls == {}


async def test_labels_that_change_without_an_event_are_noticed(node, clock):
    await node.pull(APP)
    node.containerd.discards_layers = False
    node.containerd.label_manifest(APP)

    clock.jump(REFRESH_INTERVAL)
    await node.review()

    assert not node.labels.kept


async def test_copies_are_watched_where_no_layer_is_kept(node):
    await node.start(may_discard=False)
    node.add_copy("spare")
    await node.review()

    await node.fill_to(free=ONE_LAYER_SHORT)

    assert node.copy_keys == set()


async def test_the_first_layer_is_watched_although_it_arrives_long_after_its_label(node):
    await node.begin_pull(APP)
    await node.space.protect(layer("app"))
    await node.review()
    node.end_pull(APP)

    await node.fill_to(free=ONE_LAYER_SHORT)

    assert node.layers == set()


@pytest.mark.parametrize("is_use_known", [True, False])
async def test_slow_peers_and_a_slow_containerd_are_awaited_together(node, is_use_known):
    await node.pull(APP)
    await node.start()
    node.add_copy("spare")
    if is_use_known:
        await node.keeper.use.renew()
    delay = 0.6 * LOOKUP_TIMEOUT
    node.lookup_delay = node.store.delays[ContainerdService.images_in_use] = delay

    with trio.fail_after(1.5 * delay):
        await node.keeper.make_room(pull=node.free - ONE_LAYER_SHORT)

    assert (node.layers, node.lookups) == (set(), 1)
