"""What holds of a herd whatever goes wrong in it, and when."""

from dataclasses import dataclass

from hypothesis import example, given, settings
from hypothesis import strategies as st

from fakes.virtual_swarm import VirtualSwarm
from sim.herds import GBIT, MIB, assert_all_done, assert_sound, herd, run_watched

NODES = 6
LONG = 600.0


@dataclass(frozen=True)
class Fault:
    after: float
    what: str
    node: int
    seconds: float


faults = st.lists(
    st.builds(
        Fault,
        st.floats(0.05, 2.0),
        st.sampled_from(["kill", "restart", "cancel", "throttle", "stall", "cut", "join"]),
        st.integers(0, NODES - 1),
        st.floats(0.5, 25.0),
    ),
    max_size=5,
)
images = st.lists(st.sampled_from([30 * MIB, 10 * MIB, 3 * MIB + 1, MIB, 1_000]), min_size=1, max_size=5)
rates = st.sampled_from([0.02 * GBIT, 0.2 * GBIT, 1.0 * GBIT])


def happen(swarm: VirtualSwarm, fault: Fault, killed: set[int]) -> None:
    name = f"n{fault.node}"
    node = swarm.nodes[name]
    match fault.what:
        case "kill" if len(killed | {fault.node}) <= 2:
            killed.add(fault.node)
            swarm.kill(name)
        case "restart" if node.is_alive:
            swarm.containerd.restart(node)
        case "cancel" if node.is_alive and node.finished_at is None:
            swarm.containerd.cancel(node)
        case "throttle":
            node.uplink.rate = node.downlink.rate = 8 * MIB
        case "stall":
            node.upstream_rate = 0.0
            swarm.after(fault.seconds, lambda: setattr(node, "upstream_rate", float("inf")))
        case "cut":
            node.side = name
            swarm.after(fault.seconds, lambda: setattr(node, "side", ""))
        case "join" if node.is_alive and not node.fetches:
            swarm.pull([name])
        case _:
            pass


@settings(max_examples=60)
@given(images, rates, faults, st.booleans(), st.booleans(), st.booleans(), st.integers(0, 1_000))
@example([30 * MIB] * 3 + [MIB, 30 * MIB], 0.02 * GBIT, [Fault(1.25, "cut", 4, 2.75)], True, False, False, 0)
@example([1_000, 30 * MIB, 30 * MIB], 0.02 * GBIT, [Fault(0.25, "cancel", 0, 1.0)], False, True, False, 480)
@example(
    [30 * MIB],
    0.02 * GBIT,
    [
        Fault(1.0, "cut", 0, 1.0),
        Fault(1.0, "kill", 2, 1.0),
        Fault(2.0, "restart", 0, 1.0),
        Fault(1.0, "restart", 0, 1.0),
    ],
    False,
    True,
    False,
    0,
)
@example([30 * MIB] * 2, 0.02 * GBIT, [Fault(2.0, "cut", 3, 3.0)], False, False, False, 430)
@example(
    [30 * MIB],
    0.02 * GBIT,
    [Fault(2.0, "cut", 2, 8.0), Fault(2.0, "throttle", 2, 1.0), Fault(2.0, "cut", 0, 3.0)],
    False,
    True,
    False,
    2,
)
@example(
    [30 * MIB, 1_000],
    0.02 * GBIT,
    [Fault(1.0, "cut", 1, 4.0), Fault(1.0, "cut", 2, 3.0), Fault(1.0, "stall", 3, 10.0)],
    False,
    True,
    False,
    2,
)
@example(
    [30 * MIB] * 5,
    0.02 * GBIT,
    [Fault(1.0, "cut", 1, 5.0), Fault(1.0, "cut", 0, 3.0)],
    False,
    True,
    True,
    920,
)
@example(
    [1_000, 30 * MIB, 3 * MIB + 1, 3 * MIB + 1, MIB],
    0.02 * GBIT,
    [Fault(0.845, "cut", 0, 14.6), Fault(0.836, "cut", 3, 21.3)],
    False,
    True,
    False,
    920,
)
@example(
    [30 * MIB] * 3,
    0.02 * GBIT,
    [Fault(0.25, "cancel", 0, 1.0), Fault(1.0, "cut", 2, 2.0)],
    False,
    True,
    False,
    184,
)
@example(
    [30 * MIB] * 3,
    0.02 * GBIT,
    [Fault(0.25, "join", 0, 1.0), Fault(1.0, "kill", 2, 1.0)],
    False,
    False,
    False,
    17,
)
@example(
    [30 * MIB] * 5,
    0.2 * GBIT,
    [Fault(1.0, "kill", 0, 1.0), Fault(1.25, "cancel", 2, 1.0), Fault(1.0, "cut", 3, 1.5)],
    False,
    False,
    False,
    140,
)
@example(
    [30 * MIB] * 5,
    1.0 * GBIT,
    [Fault(2.0, "kill", 0, 1.0), Fault(0.5, "kill", 0, 1.0), Fault(1.0, "cut", 2, 2.5)],
    False,
    False,
    True,
    339,
)
def test_everybody_ends_with_all_bytes_and_nothing_is_fetched_that_somebody_has(
    sizes: list[int],
    registry_rate: float,
    happened: list[Fault],
    has_shared_slots: bool,
    has_manifest: bool,
    asks_in_order: bool,
    seed: int,
) -> None:
    swarm = herd(
        NODES,
        sizes,
        seed=seed,
        has_shared_slots=has_shared_slots,
        has_manifest=has_manifest,
        registry_rate=registry_rate,
    )
    swarm.asks_in_order = asks_in_order
    swarm.pull(["n0", "n1", "n2", "n3"], spread=0.5)
    killed: set[int] = set()
    faults = len(happened)
    for fault in happened:
        run_watched(swarm, swarm.now + fault.after, faults=faults)
        happen(swarm, fault, killed)
    run_watched(swarm, LONG, faults=faults)
    assert_all_done(swarm)
    assert_sound(swarm, faults=faults)
    if not happened:
        assert swarm.egress == 1.0
        assert swarm.uncounted_404s == 0


@settings(max_examples=30)
@given(images, faults, st.booleans(), st.integers(0, 1_000))
def test_without_a_registry_one_whole_copy_that_lives_is_enough(
    sizes: list[int], happened: list[Fault], has_shared_slots: bool, seed: int
) -> None:
    swarm = herd(NODES, sizes, seed=seed, has_shared_slots=has_shared_slots)
    swarm.registry.rate = 0.0
    swarm.give("n0")
    swarm.pull(["n1", "n2", "n3"], spread=0.5)
    for fault in happened:
        run_watched(swarm, swarm.now + fault.after)
        if fault.what in {"restart", "cancel", "join"} and fault.node:
            happen(swarm, fault, set())
    run_watched(swarm, LONG)
    assert_all_done(swarm)
    assert swarm.registry.sent == 0


megabits = st.sampled_from([400, 400, 400, 100, 20])


@settings(max_examples=25)
@given(
    images,
    st.lists(st.tuples(megabits, megabits, st.sampled_from("aab")), min_size=NODES, max_size=NODES),
    st.booleans(),
    st.integers(0, 1_000),
)
def test_each_slow_node_costs_at_most_one_more_copy_and_none_without_confirmation(
    sizes, links, is_confirmed, seed
):
    swarm = herd(NODES, sizes, seed=seed, registry_rate=GBIT)
    swarm.is_confirmed, swarm.asks_in_order = is_confirmed, False
    for node, (upload, download, zone) in zip(swarm.nodes.values(), links, strict=True):
        node.uplink.rate, node.downlink.rate = upload * GBIT / 1000, download * GBIT / 1000
        swarm.zones[node.name] = zone
    swarm.pull(spread=0.5)
    run_watched(swarm, LONG)
    assert_all_done(swarm)
    slow_nodes = sum(min(upload, download) < 400 for upload, download, _ in links)
    assert swarm.egress <= 1 + (slow_nodes if is_confirmed else 0)
