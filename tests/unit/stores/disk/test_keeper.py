"""What the keeper deletes when a disk fills, and what that costs containerd."""

import math

import pytest
import trio

from fakes.disk_node import CONTENT_DIRECTORY, FLOOR, OTHER_FILE_SYSTEM, Image, layer
from spegel_gossip.interfaces.pulling import PULL_TIMEOUT
from spegel_gossip.stores.containerd.disk.image_use import FIRST_READ_TIMEOUT
from spegel_gossip.stores.containerd.disk.keeper import REFRESH_INTERVAL
from spegel_gossip.stores.containerd.disk.rule import Limit, Rank
from spegel_gossip.stores.containerd.service import ContainerdService

A, B, C = map(Image, "abc")


async def test_growing_data_costs_unused_layers_then_copies_and_then_layers_in_use(node):
    await node.run(A)
    await node.pull(B)
    node.add_copy("s")

    left = []
    for free in FLOOR, 150, 150, 150:
        await node.fill_to(free)
        left.append(node.layers + node.copy_keys)

    assert left == ["abs", "as", "a", ""]
    assert {digest: limit for digest, (_, limit) in node.keeper.losses.items()} == {
        layer("a"): Limit.CONTENT_DISK
    }


@pytest.mark.parametrize(("other", "floor"), [(None, FLOOR), ("add_unseen", 155), ("add_import", 165)])
async def test_the_floor_follows_the_images_that_the_kubelet_could_remove(node, other, floor):
    await node.run(A)
    await node.fill_to(200)
    if other:
        await getattr(node, other)(B)

    await node.fill_to(floor)
    assert "a" in node.layers
    await node.fill_to(floor - 1)
    assert "a" not in node.layers


async def test_the_floor_is_not_lowered_for_copies_alone(node):
    await node.add_unseen(A)
    node.add_copy("s")

    await node.fill_to(FLOOR - 1)

    assert node.copy_keys == ""


@pytest.mark.parametrize("use", ["running", "mounted", "pinned"])
async def test_an_image_that_has_just_come_into_use_keeps_its_layers(node, use):
    await node.pull(A, B)
    await node.fill_to(200)
    getattr(node.runtime, use).append(A)

    await node.fill_to(150)

    assert node.layers == "a"


async def test_space_is_freed_while_cri_hangs_and_running_images_go_last(node):
    node.store.delays[ContainerdService.images_in_use] = math.inf
    await node.run(A)
    await node.pull(B)

    await node.fill_to(150)
    await trio.sleep(FIRST_READ_TIMEOUT)

    assert node.layers == "a"


@pytest.mark.parametrize(("lookup_delay", "left"), [(0, "a"), (math.inf, "b")])
@pytest.mark.parametrize("is_sudden", [False, True])
async def test_a_layer_that_a_peer_holds_goes_first_if_the_lookup_ends_in_time(
    node, is_sudden, lookup_delay, left
):
    node.holders, node.lookup_delay = {layer("b"): ["peer"]}, lookup_delay
    await node.pull(A, B)
    node.add_copy("s")
    if not is_sudden:
        await node.fill_to(200)

    await node.fill_to(150)
    await node.review()

    assert (node.layers, node.copy_keys) == (left, "s")


async def test_a_replaced_release_goes_before_an_older_image_that_is_still_the_latest(node):
    await node.pull(A, Image("b", "app:v1"), Image("c", "app:v2"))

    await node.fill_to(150)

    assert node.layers == "ac"


async def test_an_image_that_has_lost_a_layer_loses_the_rest_first(node):
    await node.run(A, Image("bc"))
    await node.labels.release([layer("c")])

    await node.fill_to(150)

    assert node.layers == "a"


@pytest.mark.parametrize("pull", ["runs", "has ended", "has timed out"])
async def test_the_layers_of_a_pull_count_as_used_only_while_it_runs(node, clock, pull):
    await node.run(A)
    await node.begin_pull(B)
    await node.space.protect(layer("b"))
    node.commit(B, layer("b"))
    if pull == "has ended":
        node.end_pull(B)
    elif pull == "has timed out":
        clock.jump(PULL_TIMEOUT + 1)

    await node.fill_to(150)
    if pull != "has ended":
        node.end_pull(B)

    assert ("b" in node.layers) == (pull == "runs")


async def test_the_layers_of_a_failed_pull_do_not_count_as_used(node):
    await node.run(A)
    await node.pull(B)
    await node.begin_pull(failed := Image("bc"))
    await node.space.protect(layer("c"))
    node.drop_lease(failed)

    await node.fill_to(150)

    assert node.layers == "a"


async def test_the_budgets_hold_on_a_disk_with_plenty_of_space(node):
    await node.start(layer_budget=20, copy_budget=10)
    node.add_copy("s", Rank.UNUSED_SPARE)
    node.add_copy("t")

    await node.run(A, B, C)

    assert (node.layers, node.copy_keys) == ("bc", "t")


@pytest.mark.parametrize(
    ("snapshots", "resource"), [(OTHER_FILE_SYSTEM, "free_elsewhere"), (CONTENT_DIRECTORY, "free_inodes")]
)
async def test_a_shortage_among_the_snapshots_costs_only_warm_images(node, snapshots, resource):
    node.snapshots = snapshots
    node.add_copy("s", Rank.UNUSED_SPARE)
    node.add_copy("w", Rank.WARM_IMAGE, snapshots={layer("w"): 30}, inodes={layer("w"): 5})
    await node.pull(A)
    await node.keeper.use.renew()

    setattr(node, resource, 10)
    await node.review()

    assert (node.layers, node.copy_keys) == ("a", "s")
    assert (node.lookups, node.runtime.collections) == (0, 0)


@pytest.mark.parametrize(("free", "doomed"), [(FLOOR, ""), (150, ""), (140, "s"), (130, "st")])
async def test_an_unfinished_copy_can_ask_whether_it_must_go(node, free, doomed):
    await node.pull(A)
    await node.keeper.use.renew()
    node.add_copy("s", Rank.UNFINISHED_COPY)
    node.add_copy("t")

    node.free = free

    assert "".join(key for key in "st" if node.keeper.must_go(key, node.keeper.measure())) == doomed


async def test_a_deletion_waits_until_containerd_is_back_and_its_content_is_listed(node):
    await node.run(A)
    node.containerd.is_running = False
    node.store.set_listed(False)
    await node.fill_to(150)

    node.containerd.is_running = True
    await node.review()
    assert node.layers == "a"

    node.store.set_listed(True)
    await node.review()
    assert node.layers == ""


async def test_a_disk_that_cannot_be_measured_loses_nothing_and_gets_nothing_new(node):
    await node.pull(A)
    node.store.directory = None

    await node.pull(B)

    assert node.layers == "a"


@pytest.mark.parametrize("disk", ["free", "free_elsewhere"])
async def test_the_keeper_remembers_for_a_while_that_the_kubelet_could_collect(node, clock, disk):
    node.snapshots = OTHER_FILE_SYSTEM
    node.keeper.manage(node)

    answers = []
    for free, seconds in (FLOOR, 0), (FLOOR - 1, 0), (900, 0), (900, REFRESH_INTERVAL):
        setattr(node, disk, free)
        node.keeper.measure()
        clock.jump(seconds)
        answers.append(node.keeper.may_be_collecting())

    assert answers == [False, True, True, False]


@pytest.mark.parametrize(("images", "free", "per_second"), [([], 200, 0), ([A], 900, 1), ([A], 200, 10)])
async def test_an_idle_keeper_makes_no_call_and_measures_often_only_near_the_floor(
    node, images, free, per_second
):
    await node.run(*images)
    await node.fill_to(free)
    node.measurements = 0
    node.store.calls.clear()

    await node.download("z", offset=5)
    await trio.sleep(2)

    assert (node.measurements, node.store.calls) == (2 * per_second, {})


async def test_a_pull_with_plenty_of_space_costs_no_list_of_containers_and_no_lookup(node):
    await node.run(A, B)

    assert (node.store.calls[ContainerdService.images_in_use], node.lookups) == (0, 0)


async def test_a_pull_costs_no_call_where_the_mirror_stores_nothing(node):
    await node.start(may_discard=False)
    node.store.calls.clear()

    await node.pull(A)

    assert node.store.calls == {}


async def test_labels_that_change_without_an_event_are_noticed(node, clock):
    await node.pull(A)
    node.containerd.discards_layers = False
    node.containerd.label_manifest(A)

    clock.jump(REFRESH_INTERVAL)
    await node.review()

    assert not node.labels.kept


async def test_copies_are_watched_where_no_layer_is_kept(node):
    await node.start(may_discard=False)
    node.add_copy("s")
    await node.review()

    await node.fill_to(150)

    assert node.copy_keys == ""


async def test_the_first_layer_is_watched_although_it_arrives_long_after_its_label(node):
    await node.begin_pull(A)
    await node.space.protect(layer("a"))
    await node.review()
    node.end_pull(A)

    await node.fill_to(150)

    assert node.layers == ""


@pytest.mark.parametrize("is_use_known", [True, False])
async def test_slow_peers_and_a_slow_containerd_are_awaited_together(node, is_use_known):
    await node.pull(A)
    await node.start()
    node.add_copy("s")
    if is_use_known:
        await node.keeper.use.renew()
    node.lookup_delay = node.store.delays[ContainerdService.images_in_use] = 0.3

    with trio.fail_after(0.4):
        await node.keeper.make_room(pull=node.free - 150)

    assert (node.layers, node.lookups) == ("", 1)
