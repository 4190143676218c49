"""Herds on uneven links, in virtual time. Nodes have 400 Mbit/s unless a test says otherwise."""

import pytest

from fakes.virtual_swarm import VirtualSwarm
from sim.herds import GBIT, MIB, assert_all_done, fetching, herd

MBIT = GBIT / 1000
MB = 1_000_000
LAYERS = [25 * MB] * 4
SIZE = sum(LAYERS)


def cluster(n=6, *, upload=400, download=400, registry=1000, sizes=LAYERS):
    """Return a cluster in which n0 has the given link."""
    swarm = herd(n, sizes, registry_rate=registry * MBIT)
    swarm.nodes["n0"].uplink.rate, swarm.nodes["n0"].downlink.rate = upload * MBIT, download * MBIT
    return swarm


def finish(swarm, names=None):
    """Let nodes pull 20 ms apart, and return when the last one other than n0 is done."""
    for name in names or list(swarm.nodes)[1:]:
        swarm.pull([name], spread=0.0)
        swarm.run(swarm.now + 0.02)
    swarm.run(600.0)
    assert_all_done(swarm)
    return max(node.finished_at for name, node in swarm.nodes.items() if name != "n0")


@pytest.mark.parametrize("position", [0, 1, 3, 5])
@pytest.mark.parametrize("sizes", [LAYERS, [SIZE]])
@pytest.mark.parametrize(("upload", "download"), [(40, 40), (20, 400), (400, 40)])
def test_one_slow_node_leaves_the_others_no_slower_than_without_a_mirror(upload, download, sizes, position):
    swarm = cluster(upload=upload, download=download, sizes=sizes)
    others = list(swarm.nodes)[1:]
    assert finish(swarm, [*others[:position], "n0", *others[position:]]) < 6 * SIZE / GBIT
    assert swarm.egress == 1


@pytest.mark.parametrize("scale", [1, 3])
@pytest.mark.parametrize(("upload", "download"), [(40, 40), (20, 400), (400, 40)])
def test_a_slow_node_that_already_holds_the_leases_is_replaced(upload, download, scale):
    swarm = VirtualSwarm(6, [scale * SIZE], node_rate=scale * 400 * MBIT, registry_rate=scale * GBIT)
    slow = swarm.nodes["n0"]
    slow.uplink.rate, slow.downlink.rate = scale * upload * MBIT, scale * download * MBIT
    swarm.pull(["n0"])
    swarm.run(1.5)
    assert fetching(swarm) == ["n0"]
    assert finish(swarm) - 1.5 < 5 * SIZE / GBIT
    assert swarm.egress <= 2


def finish_behind(swarm, early, *, head_start):
    """Start the `early` nodes in order, and return how long the others take after the head start."""
    for name in early:
        swarm.pull([name], spread=0.0)
        swarm.run(swarm.now + 0.05)
    swarm.run(head_start)
    others = [name for name in swarm.nodes if name not in early and name not in swarm.holders[0]]
    finish(swarm, others)
    return max(swarm.nodes[name].finished_at for name in others) - head_start


@pytest.mark.parametrize("head_start", [0.4, 3.0])
@pytest.mark.parametrize("is_warm", [False, True])
@pytest.mark.parametrize(("upload", "download"), [(40, 40), (20, 400), (400, 40)])
def test_two_slow_nodes_at_the_head_of_the_chain_are_both_replaced(upload, download, is_warm, head_start):
    swarm = cluster(upload=upload, download=download, sizes=[2 * SIZE])
    swarm.nodes["n1"].uplink.rate, swarm.nodes["n1"].downlink.rate = upload * MBIT, download * MBIT
    if is_warm:
        swarm.give("n5")
    assert finish_behind(swarm, ["n0", "n1"], head_start=head_start) < 3 * 2 * SIZE / (400 * MBIT)
    assert swarm.egress <= (0 if is_warm else 3)


def test_a_lease_holder_with_a_slow_downlink_is_replaced_without_a_third_node():
    swarm = cluster(2, download=20)
    assert finish_behind(swarm, ["n0"], head_start=3.0) < SIZE / (400 * MBIT) + 4.0


def test_a_lease_holder_on_100_megabits_is_replaced_in_a_gigabit_cluster():
    swarm = VirtualSwarm(4, [SIZE], node_rate=GBIT, registry_rate=GBIT)
    swarm.nodes["n0"].uplink.rate = swarm.nodes["n0"].downlink.rate = 100 * MBIT
    assert finish_behind(swarm, ["n0"], head_start=0.5) < 4 * SIZE / GBIT


def test_a_relay_with_a_slow_uplink_stops_competing_for_the_holder():
    swarm = cluster(3, upload=40, sizes=[4 * SIZE])
    swarm.give("n2")
    assert finish_behind(swarm, ["n0"], head_start=0.1) < 4 * SIZE / (400 * MBIT) + 2.0


def test_a_long_chain_of_slow_links_survives_the_wait_for_its_first_bytes():
    swarm = VirtualSwarm(12, LAYERS, node_rate=20 * MBIT, registry_rate=GBIT)
    swarm.give("n0")
    assert finish(swarm) < 1.5 * SIZE / (20 * MBIT)
    assert swarm.nodes["n0"].uplink.sent < 1.1 * SIZE


@pytest.mark.parametrize("head_start", [0.6, 1.0, 2.0])
def test_a_slow_node_that_starts_early_costs_only_one_layer(head_start):
    swarm = cluster(upload=40, download=40)
    swarm.pull(["n0"], spread=0.0)
    swarm.run(head_start)
    assert sum(len(fetching(swarm, blob)) for blob in range(len(LAYERS))) == 1
    assert finish(swarm) - head_start < 1.1 * 6 * SIZE / GBIT
    assert swarm.egress <= 1.25


def test_fast_nodes_that_fail_their_first_speed_test_still_get_the_other_leases():
    swarm = cluster(upload=40, download=40)
    swarm.speed_tests_fail_until = 0.5
    finish(swarm, list(swarm.nodes))
    assert swarm.egress <= 1.25


@pytest.mark.parametrize("layers", [4, 20])
def test_one_lease_at_a_time_keeps_a_slow_link_busy(layers):
    swarm = cluster(upload=40, download=40, sizes=[SIZE // layers] * layers)
    swarm.pull(["n0"], spread=0.0)
    swarm.run(600.0)
    assert_all_done(swarm)
    assert swarm.nodes["n0"].finished_at < 1.05 * SIZE / (40 * MBIT)


@pytest.mark.parametrize("megabits", [10, 40, 100])
def test_a_slow_registry_is_not_mistaken_for_a_slow_lease_holder(megabits):
    swarm = cluster(registry=megabits)
    finish(swarm, list(swarm.nodes))
    assert swarm.egress == 1


@pytest.mark.parametrize("megabits", [10, 20, 40])
def test_no_node_changes_its_source_when_all_links_are_equally_slow(megabits):
    swarm = VirtualSwarm(6, LAYERS, node_rate=megabits * MBIT, registry_rate=GBIT)
    swarm.registry_piece = MIB // 4
    assert finish(swarm, list(swarm.nodes)) < 1.35 * SIZE / (megabits * MBIT)
    assert (swarm.moves, swarm.egress) == (0, 1)


@pytest.mark.parametrize("upload", [40, 400])
def test_a_slow_first_reader_does_not_hold_back_a_warm_rollout(upload):
    swarm = cluster(upload=upload, download=40)
    swarm.give("n5")
    assert finish(swarm, list(swarm.nodes)[:5]) < 6 * SIZE / GBIT
    assert swarm.registry.sent == 0


def test_a_node_whose_peers_fail_its_speed_test_takes_the_lease_after_half_a_second():
    swarm = cluster(2, upload=1, download=1)
    round_trips = len(LAYERS) * 0.04  # the layers are fetched one after another
    assert finish(swarm) < SIZE / (400 * MBIT) + 0.5 + round_trips


def test_a_slow_holder_is_bypassed_by_one_node_and_the_others_follow():
    swarm = cluster(upload=20, registry=400)
    swarm.give("n0")
    assert finish(swarm) < 7.0
    assert swarm.egress <= 1


@pytest.mark.parametrize("nodes", [2, 6])
@pytest.mark.parametrize(
    "sizes",
    [[2 * MB] * 40, [MB // 2] * 100, [MB, MB, MB, 3 * MB, 3 * MB, 3 * MB, 40 * MB, 40 * MB]],
    ids=["small", "tiny", "small-first"],
)
def test_a_slow_holder_is_bypassed_although_no_single_layer_can_measure_the_registry(nodes, sizes):
    swarm = cluster(nodes, upload=20, registry=400, sizes=sizes)
    swarm.give("n0")
    assert finish(swarm) < sum(sizes) / (400 * MBIT) + 3.0
    assert swarm.egress <= 1


def test_a_trial_of_small_layers_ends_when_the_registry_proves_no_faster():
    swarm = cluster(2, upload=20, registry=20, sizes=[2 * MB] * 40)
    swarm.give("n0")
    finish(swarm)
    assert 0 < swarm.egress < 0.5


def test_nodes_that_remember_faster_pulls_keep_sources_that_the_registry_limits():
    swarm = VirtualSwarm(6, [10 * SIZE], node_rate=10 * GBIT, registry_rate=GBIT)
    for node in swarm.nodes.values():
        node.swarm.steering.bottlenecks.reached(10 * GBIT, swarm.now - 10)
    finish(swarm, list(swarm.nodes))
    assert (swarm.moves, swarm.egress) == (0, 1)


def test_an_unmeasured_registry_does_not_replace_a_gigabit_holder():
    swarm = VirtualSwarm(3, [6 * SIZE], node_rate=10 * GBIT, registry_rate=200 * MBIT)
    swarm.nodes["n0"].uplink.rate = GBIT
    swarm.give("n0")
    finish(swarm)
    assert swarm.registry.sent == 0


def test_a_speed_test_that_fails_in_a_busy_moment_is_repeated():
    swarm = cluster(3, upload=20, sizes=[SIZE])
    swarm.give("n0")
    swarm.speed_tests_fail_until = 1.5
    assert finish(swarm) < 7.0


def test_a_pull_that_the_registry_did_not_confirm_stays_with_a_slow_holder():
    swarm = cluster(2, upload=20)
    swarm.is_confirmed = False
    swarm.give("n0")
    assert finish(swarm) < 1.5 * SIZE / (20 * MBIT)
    assert swarm.registry.sent == 0


def test_a_registry_that_is_no_faster_gets_one_blob_as_a_trial():
    swarm = cluster(2, upload=20, registry=20)
    swarm.give("n0")
    finish(swarm)
    assert 0 < swarm.registry.sent <= LAYERS[0]


def test_the_retry_after_a_failed_trial_stays_with_the_peer():
    swarm = cluster(2, upload=20)
    swarm.give("n0")
    swarm.is_registry_away = True
    finish(swarm)
    assert swarm.failed_pulls == 1


def test_a_trial_that_breaks_off_continues_at_the_peer():
    swarm = cluster(2, upload=20, sizes=[SIZE])
    swarm.give("n0")
    swarm.pull(["n1"])
    swarm.run(1.5)
    assert fetching(swarm) == ["n1"]
    swarm.is_registry_away = True
    swarm.run(600.0)
    assert_all_done(swarm)
    assert swarm.failed_pulls == 0


def test_a_node_that_was_slow_leaves_the_leases_to_others():
    swarm = cluster(upload=20)
    swarm.nodes["n0"].swarm.steering.bottlenecks.blamed_by_reader(20 * MBIT, swarm.now)
    assert finish(swarm, list(swarm.nodes)) < 2.5
    assert swarm.egress == 1


@pytest.mark.parametrize("megabits", [40, 100, 400])
def test_equal_links_never_send_a_warm_rollout_to_the_registry(megabits):
    swarm = VirtualSwarm(6, LAYERS, node_rate=megabits * MBIT, registry_rate=GBIT)
    swarm.give("n0")
    assert finish(swarm) < 1.5 * SIZE / (megabits * MBIT)
    assert swarm.registry.sent == 0


def test_the_holder_sends_one_copy_when_nodes_request_layers_in_different_orders():
    swarm = cluster(8, sizes=[5_000_000] * 20)
    swarm.asks_in_order = False
    swarm.give("n0")
    finish(swarm)
    assert swarm.nodes["n0"].uplink.sent <= 1.1 * SIZE


def test_each_blob_crosses_a_thin_link_between_sites_about_once():
    swarm = cluster()
    swarm.zones.update(n1="far", n3="far", n5="far")
    swarm.site_link.rate = 100 * MBIT
    finish(swarm, list(swarm.nodes))
    assert swarm.site_link.sent < 1.05 * SIZE
    assert swarm.egress == 1


def test_two_large_layers_use_every_uplink():
    sizes = [128 * MIB] * 2
    swarm = herd(60, sizes, registry_rate=GBIT)
    swarm.pull()
    swarm.run(60.0)
    assert_all_done(swarm)
    assert swarm.makespan < 1.3 * sum(sizes) / (400 * MBIT)
