import random

import pytest

from fakes.virtual_swarm import VirtualSwarm
from sim.herds import GBIT, MIB, assert_all_done, assert_sound, fetching, herd, random_faults, run_watched


@pytest.mark.parametrize("has_shared_slots", [True, False])
@pytest.mark.parametrize("sizes", [[25 * MIB] * 4, [100 * MIB], [5 * MIB] * 20, [1000] * 6])
def test_a_cold_herd_of_eight_asks_the_registry_once(sizes: list[int], has_shared_slots: bool) -> None:
    swarm = herd(8, sizes, has_shared_slots=has_shared_slots)
    swarm.pull()
    swarm.run(120.0)
    assert_all_done(swarm)
    assert swarm.egress == 1.0
    assert swarm.uncounted_404s == 0


def test_a_node_that_pulls_alone_waits_for_nobody() -> None:
    swarm = herd(8, [5 * MIB] * 4)
    swarm.pull(["n3"])
    swarm.run(60.0)
    assert_all_done(swarm)
    assert max(swarm.answered_at) < 1.0
    assert swarm.yields == 0


def test_pulls_a_second_apart_read_what_is_still_arriving() -> None:
    swarm = herd(8, [100 * MIB])
    swarm.pull(spread=3.0)
    swarm.run(60.0)
    assert_all_done(swarm)
    assert swarm.egress == 1.0


@pytest.mark.parametrize("sizes", [[25 * MIB] * 4, [100 * MIB], [5 * MIB] * 20, [1_700_000] * 60])
def test_receivers_relay_a_warm_rollout(sizes: list[int]) -> None:
    swarm = herd(8, sizes)
    swarm.give("n0")
    swarm.pull([f"n{number}" for number in range(1, 8)])
    swarm.run(60.0)
    assert_all_done(swarm)
    assert swarm.registry.sent == 0
    # Seven copies through one uplink would be 14.7 s, two of each layer 4.2 s.
    assert swarm.makespan < 5.0
    assert max(node.uplink.sent for node in swarm.nodes.values()) < 2 * sum(sizes)


@pytest.mark.parametrize("size", [1_700_000, 400_000, 100_000])
def test_many_small_layers_are_not_limited_by_their_first_holder(size: int) -> None:
    swarm = herd(30, [size] * 40)
    swarm.give("n0")
    swarm.pull([f"n{number}" for number in range(1, 30)])
    swarm.run(60.0)
    assert_all_done(swarm)
    assert swarm.registry.sent == 0
    assert swarm.nodes["n0"].uplink.sent < 4 * 40 * size


def test_small_layers_of_a_cold_image_are_not_limited_by_their_lease_holder() -> None:
    sizes = [400_000] * 40
    swarm = herd(30, sizes, has_manifest=True)
    swarm.pull()
    swarm.run(60.0)
    assert_all_done(swarm)
    assert swarm.egress == 1.0
    assert max(node.uplink.sent for node in swarm.nodes.values()) < 4 * sum(sizes)


def test_a_lease_holders_death_costs_at_most_the_rest_of_the_blob() -> None:
    swarm = herd(8, [100 * MIB])
    swarm.pull()
    swarm.run(2.0)
    swarm.kill(fetching(swarm)[0])
    swarm.run(60.0)
    assert_all_done(swarm)
    assert swarm.egress < 1.1


def test_the_death_of_the_owner_stops_nobody() -> None:
    swarm = herd(8, [100 * MIB, 50 * MIB])
    swarm.pull()
    swarm.run(2.0)
    swarm.kill(swarm.owners_of(0, "n0")[0])
    swarm.run(60.0)
    assert_all_done(swarm)
    assert_sound(swarm)


def test_a_slow_registry_is_asked_once_all_the_same() -> None:
    swarm = VirtualSwarm(8, [3 * MIB], node_rate=0.4 * GBIT, registry_rate=0.002 * GBIT)
    swarm.pull()
    swarm.run(300.0)
    assert_all_done(swarm)
    assert swarm.egress <= 1.1


@pytest.mark.slow
@pytest.mark.parametrize("has_shared_slots", [True, False])
@pytest.mark.parametrize("sizes", [[6 * MIB] * 4, [3 * MIB] * 3, [2 * MIB] * 20])
def test_a_slow_registry_is_asked_once_for_many_layers_too(sizes: list[int], has_shared_slots: bool) -> None:
    swarm = herd(8, sizes, has_shared_slots=has_shared_slots, has_manifest=True, registry_rate=0.002 * GBIT)
    swarm.pull(spread=0.05)
    swarm.run(2_000.0)
    assert_all_done(swarm)
    assert_sound(swarm)
    assert swarm.egress <= 1.1


@pytest.mark.parametrize("has_shared_slots", [True, False])
@pytest.mark.parametrize("layers", [4, 6, 20])
def test_a_slow_registry_that_sends_a_little_of_each_layer_in_turn_is_asked_once(
    layers: int, has_shared_slots: bool
) -> None:
    swarm = herd(
        8,
        [2 * MIB] * layers,
        has_shared_slots=has_shared_slots,
        has_manifest=True,
        registry_rate=0.002 * GBIT,
    )
    # All layers get their first write late and together. Until then, a node whose lease waits for a slot sees
    # no progress.
    swarm.registry_piece = MIB // 32
    swarm.pull(spread=0.05)
    swarm.run(2_000.0)
    assert_all_done(swarm)
    assert_sound(swarm)
    assert swarm.egress <= 1.1


def test_nodes_with_shared_slots_do_not_wait_for_each_other_s_layers() -> None:
    swarm = herd(8, [5 * MIB] * 20, has_manifest=True)
    swarm.pull(spread=0.05)
    swarm.run(60.0)
    assert_all_done(swarm)
    assert swarm.longest_wait < 2.0


@pytest.mark.parametrize(
    ("sizes", "times"), [([5 * MIB] * 20, 1.55), ([10 * MIB] * 10, 1.55), ([2 * MIB] * 31, 1.75)]
)
@pytest.mark.parametrize("seed", range(4))
def test_different_layer_orders_add_little_delay(sizes: list[int], times: float, seed: int) -> None:
    swarm = herd(8, sizes, has_manifest=True, seed=seed)
    swarm.asks_in_order = False
    swarm.pull(spread=0.1)
    swarm.run(60.0)
    assert_all_done(swarm)
    assert_sound(swarm)
    assert swarm.egress == 1.0
    # If all nodes use the same order, the pull takes 1.2 times the registry's transfer time. Other orders are
    # slower because containerd has only three slots.
    assert swarm.makespan < times * sum(sizes) / (0.2 * GBIT)


@pytest.mark.parametrize("n", [8, 30])
def test_leases_for_sixty_layers_are_taken_before_the_slot_queue_grows(n: int) -> None:
    swarm = herd(n, [1_700_000] * 60, has_manifest=True)
    swarm.pull(spread=0.1)
    swarm.run(60.0)
    assert_all_done(swarm)
    assert swarm.egress == 1.0
    # If requests yield without querying the owner, leases queue behind sixty requests: 6.9 and 7.1 s.
    assert swarm.makespan < 5.2
    assert swarm.yields < 100


def test_unshared_slots_are_rarely_yielded() -> None:
    swarm = herd(8, [5 * MIB] * 20, has_shared_slots=False, has_manifest=True, registry_rate=0.02 * GBIT)
    swarm.pull(spread=0.1)
    swarm.run(160.0)
    assert_all_done(swarm)
    assert swarm.yields <= 30, "the first that came back showed that no lease waits for a slot"


@pytest.mark.parametrize("seed", range(20))
def test_every_live_node_finishes_despite_faults(seed: int) -> None:
    rng = random.Random(seed)
    swarm = herd(
        rng.randrange(2, 12),
        [rng.randrange(1, 30) * MIB for _ in range(rng.randrange(1, 7))],
        seed=seed,
        has_shared_slots=seed % 2 == 0,
        has_manifest=seed % 3 == 0,
    )
    swarm.pull(spread=rng.uniform(0.0, 3.0))
    random_faults(swarm, rng, faults=rng.randrange(1, 8), until=600.0)
    assert_all_done(swarm)


@pytest.mark.parametrize("seed", range(6))
def test_sources_never_form_a_cycle(seed: int) -> None:
    rng = random.Random(seed)
    swarm = herd(12, [20 * MIB] * 3, seed=seed)
    swarm.pull(spread=1.0)
    for victim in rng.sample(sorted(swarm.nodes), 4):
        run_watched(swarm, swarm.now + rng.uniform(0.2, 2.0), step=0.05)
        swarm.kill(victim)
    run_watched(swarm, 200.0, step=0.05)
    assert_all_done(swarm)


@pytest.mark.parametrize("seed", range(4))
def test_the_same_seed_gives_the_same_run(seed: int) -> None:
    ends = []
    for _ in range(2):
        swarm = herd(6, [7 * MIB] * 5, seed=seed)
        swarm.pull()
        swarm.run(60.0)
        ends.append((swarm.makespan, swarm.registry.sent, swarm.yields))
    assert ends[0] == ends[1]
