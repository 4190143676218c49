"""Pulls from a hosted registry. `scripts/simulate tests/simulation/far_registries.py NAME` replays one."""

from simulation.scenario import MB, Image, Node, Pull, Registry, Scenario, layers

ORDINARY = 3.6 * MB, 500_000, 900, 12 * MB, 130_000, 400, 1200, 300_000, 150, 2500, 600, 1400
LOSSY = Node(latency=0.0025, loss=0.02)
"""A round trip between two such nodes takes 10 ms."""


def rollouts(*herds, node=Node(), sizes=ORDINARY, round_trip=0.08, held_by=(), seed=0):  # noqa: B008 - immutable
    """Each herd, a list of nodes, pulls an image of its own in turn. `held_by` applies to the last image."""
    holders = [*[()] * (len(herds) - 1), held_by]
    images = [
        Image(f"registry.test/app{at}:v1", layers(f"app{at}-", *sizes), held_by=nodes, has_index=True)
        for at, nodes in enumerate(holders)
    ]
    pulls = [Pull(15 * at, number, images[at].name) for at, herd in enumerate(herds) for number in herd]
    registry = Registry(latency=round_trip / 2 - node.latency, has_logins=True, is_hosted=True)
    count = 1 + max([*held_by, *(one.node for one in pulls)])
    return Scenario((node,) * count, tuple(images), tuple(pulls), (registry,), age=2, seed=seed)


first_herd = rollouts(range(4))
lossy_herd = rollouts([0], [1], range(3), node=LOSSY, seed=1)
small_trial = rollouts([1], [1], held_by=(0,), node=Node(up=24), sizes=(12 * MB, 40 * MB), round_trip=0.16)
lossy_holder = rollouts([1], [1], held_by=(0,), node=LOSSY, sizes=(9 * MB, 30 * MB), round_trip=0.16)
