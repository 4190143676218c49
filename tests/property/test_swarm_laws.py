"""Whatever fails in a simulated herd, and whenever, the other nodes' pulls succeed."""

from hypothesis import given, settings
from hypothesis import strategies as st

from engines.swarm.containerd import Image
from engines.swarm.faults import cancel, cut_off, kill_mirror, throttle
from engines.swarm.herds import cluster

FAULTS = st.tuples(
    st.floats(0, 1), st.integers(0, 6), st.sampled_from([kill_mirror, cut_off, cancel, throttle])
)


@settings(max_examples=40)
@given(
    seed=st.integers(0, 1_000),
    count=st.integers(3, 7),
    layers=st.lists(st.integers(1, 3_000_000), min_size=1, max_size=6),
    holders=st.sets(st.integers(0, 1)),
    zones=st.sampled_from([("",), ("near", "far")]),
    loss=st.sampled_from([0.0, 0.1]),
    faults=st.lists(FAULTS, max_size=2),
)
def test_every_healthy_node_gets_the_image(seed, count, layers, holders, zones, loss, faults):
    swarm = cluster(count, rate=40, registry=40, zones=zones, seed=seed)
    swarm.loss, image = loss, Image.of("app", layers)
    for number, node in enumerate(swarm.nodes.values()):
        swarm.hold(node, image) if number in holders else swarm.pull(
            [node], image, after=seed % 3 * number / 10
        )
    for delay, number, fault in faults:
        swarm.run_for(delay + 1.3 * (seed % 3) / 2 + 0.02)
        fault(swarm, swarm[number % count])

    swarm.run(limit=45)

    assert swarm.failures == 0
