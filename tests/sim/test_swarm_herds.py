"""What the swarm promises, in simulated time."""

import pytest

from fakes.drawn_clusters import draw, simulate
from fakes.sim_containerd import Image
from sim.herds import IMAGE, LAYER, MB, cluster, cold, in_opposite_orders, seconds_of_others, warm
from spegel_gossip.routing.swarm.node import GIVE_UP_TIMEOUT
from spegel_gossip.routing.swarm.pieces import MEMORY_BUDGET


@pytest.mark.parametrize("registry", [5, 200, 400, 1_000])
@pytest.mark.parametrize("layers", [[20 * MB], [MB] * 12, [30_000] * 5], ids=["one", "many", "small"])
def test_alike_nodes_get_one_copy(registry, layers):
    image = Image.of("app", layers)
    swarm = cold(cluster(registry=registry), image)
    swarm.run()
    assert (swarm.copies(image), swarm.from_registry[image.manifest]) == (1, image.manifest.size)


def test_alike_nodes_get_one_copy_although_a_piece_takes_seconds():
    swarm = cold(cluster(8, rate=5), image := Image.of("app", [17 * MB] * 3))
    swarm.run()
    assert swarm.copies(image) == 1


@pytest.mark.parametrize("count", [2, 3, 8])
def test_a_warm_roll_out_among_alike_nodes_costs_nothing(count):
    swarm = warm(cluster(count))
    swarm.run()
    assert swarm.copies(IMAGE) == 0


def test_a_registry_that_answers_late_sends_one_manifest():
    swarm = cold(cluster())
    swarm.registry_latency = 4.0
    swarm.run()
    assert (swarm.copies(IMAGE), swarm.from_registry[IMAGE.manifest]) == (1, IMAGE.manifest.size)


def test_a_cluster_that_has_just_formed_gets_one_copy():
    swarm = cold(cluster())
    swarm.is_young = True
    swarm.run()
    assert swarm.copies(IMAGE) == 1


@pytest.mark.parametrize("scale", [0.25, 1, 4])
@pytest.mark.parametrize("first", [(40, 40), (400, 20), (40, 400), (100, 100)])
def test_a_slow_node_with_the_leases_costs_a_second_copy_and_little_time(first, scale):
    image = Image.of("app", [int(10 * MB * scale)] * 4)
    rates = {"rate": 160 * scale, "registry": 400 * scale, "first": [0.4 * scale * rate for rate in first]}
    ours, theirs = (cold(cluster(**rates, has_mirrors=has), image, head_start=0.25) for has in (True, False))

    assert seconds_of_others(ours) <= 1.25 * seconds_of_others(theirs) + 1
    assert 1 < ours.copies(image) <= 2


@pytest.mark.parametrize("reason", ["the setting", "blobs fail", "busy CPUs"])
def test_a_slow_holder_is_kept(reason):
    swarm = warm(cluster(3, first=(400, 40)), image := Image.of("app", [20 * MB]))
    swarm.may_bypass, swarm.serves_blobs = reason != "the setting", reason != "blobs fail"
    for node in swarm.nodes.values():
        node.mirror.cpu_share = 0.5 if reason == "busy CPUs" else 0.0
    swarm.run()
    assert (swarm.copies(image), swarm.failures) == (0, 0)


@pytest.mark.parametrize(
    ("nodes", "downlink"),
    [
        pytest.param(3, 20, id="every other member is an origin"),
        pytest.param(8, 5, id="pieces take longer than a stall"),
    ],
)
def test_a_reader_with_a_slow_downlink_does_not_blame_its_sources(nodes, downlink):
    swarm = cluster(nodes, first=(downlink, 400))
    reader, *holders = swarm.nodes.values()
    for holder in holders:
        swarm.hold(holder, IMAGE)
    swarm.pull([reader], IMAGE)
    swarm.run()
    assert swarm.copies(IMAGE) == 0


@pytest.mark.parametrize(("unread", "second_leases"), [(0, 0), (MB // 10, 0), (4 * MB, 1)])
def test_a_slow_lease_is_replaced_only_if_its_bytes_wait_for_containerd(unread, second_leases):
    swarm = cold(cluster(3, registry=16), Image.of("app", [20 * MB]), head_start=0.1)
    swarm[0].mirror.engine.bypass.unread_bytes = unread
    swarm.run()
    assert sum(node.mirror.engine.owner.counts["bypassed"] for node in swarm.nodes.values()) == second_leases


def test_a_full_uplink_that_keeps_up_with_the_registry_is_not_bypassed():
    swarm = cold(cluster(4, registry=60, first=(400, 100)), LAYER, head_start=5.0)
    swarm.run()
    assert swarm.copies(LAYER) == 1


def test_a_registry_that_was_slower_is_not_tried_again():
    swarm = cluster(2, first=(400, 100), registry=20)
    images = [Image.of(name, [30 * MB]) for name in ("first", "second")]
    for image in images:
        warm(swarm, image).run()
    assert [swarm.copies(image) > 0 for image in images] == [True, False]


def test_a_lease_holder_whose_copy_cannot_be_read_is_not_waited_for():
    swarm = cold(cluster(), head_start=0.25)
    swarm[0].can_serve = False
    swarm.run()
    assert swarm.copies(IMAGE) <= 2


def test_nodes_whose_copies_cannot_be_read_wait_for_a_complete_one():
    swarm = cold(cluster())
    for node in swarm.nodes.values():
        node.can_serve = False
    swarm.run()
    assert swarm.copies(IMAGE) == 1


def test_a_stalled_gateway_is_not_left_for_a_registry_whose_blobs_fail():
    swarm = cluster(4, zones=("near", "far"), rate=100)
    swarm.serves_blobs = False
    for holder in (swarm[0], swarm[2]):
        swarm.hold(holder, LAYER)
    swarm.pull([swarm[1]], LAYER)
    swarm.pull([swarm[3]], LAYER, after=0.2)
    swarm.run_for(1.0)
    for holder in (swarm[0], swarm[2]):
        holder.host.up_free_at = swarm.clock.now + 2.7  # a pause just short of a link's failure

    swarm.run()

    assert swarm.failures == 0


def in_an_outage(count):
    swarm = cluster(count, rate=100)
    swarm.serves_blobs, swarm.is_outage = False, True
    warm(swarm, LAYER).run_for(1.0)
    return swarm


@pytest.mark.parametrize("count", [2, 4])
def test_an_outage_outlasts_a_pause_of_the_only_holder(count):
    swarm = in_an_outage(count)
    swarm[0].host.up_free_at = swarm.clock.now + 7
    swarm.run()
    assert swarm.failures == 0


@pytest.mark.parametrize(
    ("fault", "seconds"),
    [
        pytest.param(lambda node: node.mirror.kill(), GIVE_UP_TIMEOUT + 10, id="never returns"),
        pytest.param(lambda node: node.mirror.lose_blobs(), 5, id="lost the blob"),
    ],
)
@pytest.mark.parametrize("count", [2, 4])
def test_a_pull_in_an_outage_fails_in_time_without_its_holder(count, fault, seconds):
    swarm = in_an_outage(count)
    fault(swarm[0])
    swarm.run_for(seconds)
    assert all(swarm[number].containerd.failures for number in range(1, count))


def test_a_stuck_blob_does_not_wait_for_the_end_of_other_downloads():
    swarm = cold(cluster(2, rate=100), LAYER, head_start=0.1)
    swarm.pull(swarm.nodes.values(), Image.of("endless", [10_000 * MB]))
    swarm.may_bypass = False
    swarm.run_for(2.0)
    swarm[0].containerd.ingests[LAYER.layers[0].digest].flow.is_open = False
    swarm.run_for(GIVE_UP_TIMEOUT + 30)
    assert LAYER.layers[0] in swarm[1].containerd.stored


def test_a_blob_waits_for_a_queued_lease_while_other_blobs_arrive():
    swarm = cold(cluster(2, registry=20), image := Image.of("app", [60 * MB] * 4), head_start=0.1)
    swarm[1].containerd.free_slots += 1
    swarm.run()
    assert swarm.copies(image) == 1


def test_a_pull_that_is_far_ahead_does_not_wait_for_a_new_lease():
    swarm = cluster(2, registry=100)
    swarm[1].kept[LAYER.layers[0]] = 90 << 20
    cold(swarm, LAYER, head_start=0.25).run()
    assert swarm[1].seconds < swarm[0].seconds / 2


def kill_mirror(swarm, node):
    node.mirror.kill()
    swarm.lose(node)


def cut_off(swarm, node):
    node.host.is_cut = True
    swarm.lose(node)


def cancel(swarm, node):
    node.containerd.cancel()
    swarm.pulling.pop(node, None)


def throttle(swarm, node):
    node.host.down = node.host.up = 2_000
    swarm.pulling.pop(node, None)


@pytest.mark.parametrize("victim", ["origin", "owner", "both", "relay"])
@pytest.mark.parametrize("fault", [kill_mirror, cut_off, cancel, throttle])
@pytest.mark.parametrize("start", [cold, warm])
def test_a_herd_outlives_a_fault(start, fault, victim):
    swarm = cluster(5, registry=100, rate=100)
    image = Image.of("app", [30 * MB])
    owner = swarm.first_owner(image.layers[0])
    origin, relay, *_ = (node for node in swarm.nodes.values() if node is not owner)
    origin = owner if victim == "both" else origin
    swarm.hold(origin, image) if start is warm else swarm.pull([origin], image)
    swarm.pull([node for node in swarm.nodes.values() if node is not origin], image, after=0.1)
    swarm.run_for(1.0)

    fault(swarm, {"owner": owner, "relay": relay}.get(victim, origin))

    assert swarm.run() <= 9
    assert swarm.failures == 0
    assert swarm.copies(image) <= 2


def reading_from_a_lease(*, is_busy):
    swarm = cluster(3, rate=100)
    owner = swarm.first_owner(LAYER.layers[0])
    origin, reader = (node for node in swarm.nodes.values() if node is not owner)
    reader.mirror.cpu_share = 0.9 * is_busy
    swarm.pull([origin], LAYER)
    swarm.pull([reader], LAYER, after=0.5)
    swarm.run_for(1.0)
    return swarm, owner, reader.mirror.engine


@pytest.mark.parametrize("is_busy", [False, True])
def test_only_a_busy_reader_stays_with_a_silent_owner(is_busy):
    swarm, owner, engine = reading_from_a_lease(is_busy=is_busy)

    owner.host.is_cut = True
    swarm.run_for(3.0)

    assert (engine.fetches[LAYER.layers[0].digest].owner.name == owner.name) == is_busy


def test_a_busy_reader_leaves_an_owner_that_only_it_cannot_reach():
    swarm = cluster(4)
    owner = swarm.first_owner(LAYER.layers[0])
    holder, reader, _ = (node for node in swarm.nodes.values() if node is not owner)
    swarm.hold(holder, LAYER)
    owner.host.is_cut, reader.mirror.cpu_share = True, 0.9

    swarm.pull([reader], LAYER)
    swarm.run()

    assert swarm.copies(LAYER) == 0


def test_a_busy_reader_leaves_an_origin_whose_port_is_known_to_be_blocked():
    swarm, _, engine = reading_from_a_lease(is_busy=True)

    engine._is_blocked = lambda _name: True
    swarm.run()

    assert swarm.copies(LAYER) > 1


@pytest.mark.parametrize("is_busy", [False, True])
def test_only_a_busy_reader_stays_with_an_origin_after_another_request_to_it_timed_out(is_busy):
    swarm, _, engine = reading_from_a_lease(is_busy=is_busy)

    engine._can_reach = lambda _name: False
    swarm.run()

    assert (swarm.copies(LAYER) == 1) == is_busy


def test_a_reader_soon_leaves_an_owner_that_has_died_as_its_source():
    swarm = cluster(2, rate=100)
    holder = swarm.first_owner(LAYER.layers[0])
    (reader,) = (node for node in swarm.nodes.values() if node is not holder)
    swarm.hold(holder, LAYER)
    swarm.pull([reader], LAYER)
    swarm.run_for(3.0)

    kill_mirror(swarm, holder)
    swarm.run()

    assert reader.seconds < 9.2, "the download itself takes 8 s"


@pytest.mark.parametrize("seed", range(3))
def test_lost_datagrams_fail_no_pull(seed):
    swarm = cold(cluster(seed=seed))
    swarm.loss = 0.2
    swarm.run(limit=20)
    assert swarm.failures == 0
    assert swarm.copies(IMAGE) <= 2


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("layers", [[], [2 * MB] * 2], ids=["manifests", "layers"])
def test_images_in_opposite_orders_do_not_deadlock(count, layers):
    images = [Image.of(f"app {number}", layers) for number in range(20)]
    ours, theirs = (cluster(count, has_mirrors=has) for has in (True, False))

    assert in_opposite_orders(ours, images).run() <= 1.25 * in_opposite_orders(theirs, images).run() + 2
    assert ours.failures == 0


def test_many_downloads_share_one_memory_budget():
    swarm = cluster(3, first=(400, 400), rate=4_000, registry=400)
    swarm[2].containerd.slots = swarm[2].containerd.free_slots = 128
    image = Image.of("app", [17 * MB] * 16)
    swarm.hold(swarm[0], image)
    swarm.hold(swarm[1], image)
    swarm[0].host.up /= 100  # its pieces hold up the order, so the windows fill
    swarm.pull([swarm[2]], image)
    peak = 0
    while swarm.pulling:
        swarm.run_for(0.005)
        windows = [fetch.window for fetch in swarm[2].mirror.engine.fetches.values() if fetch.window]
        peak = max(peak, sum(len(window.pieces) * window.layout.piece_size for window in windows))
    assert MEMORY_BUDGET / 4 < peak <= MEMORY_BUDGET


@pytest.mark.parametrize("seed", range(20))
def test_a_drawn_cluster_costs_one_copy_if_its_nodes_are_alike_and_else_two_at_most(seed):
    drawn = draw(seed)
    _, copies = simulate(drawn)
    assert copies <= (2 if not drawn.is_uniform else 1 if drawn.holder is None else 0)
