"""Clusters that span sites. `scripts/simulate tests/simulation/distances.py NAME` replays one."""

from dataclasses import replace

from simulation.rollouts import SAMPLES, measuring_pulls
from simulation.scenario import (
    MB,
    Image,
    Node,
    NodeFault,
    Pull,
    Registry,
    RegistryFault,
    Scenario,
    Site,
    layers,
)

APP = "registry.test/app:v1"
MOSTLY_TINY = 6 * MB, 400, 4 * MB, 1200, 900, 2.5 * MB, 150, 30_000, 450_000, 2500, 600, 1400
CDN = Registry(rate=800, per_connection=100, latency=0.01)


def sites(*counts, round_trip, rate=500, has_zones=False, **node):
    """Return the nodes of sites that are all equally far apart."""
    return tuple(
        Node(site=Site(name, round_trip / 4, rate), zone=name * has_zones, **node)
        for name, count in zip("abcdef", counts, strict=False)
        for _ in range(count)
    )


def rollout(nodes, sizes=MOSTLY_TINY, *, held_by=(), pullers=None, step=0.0, registry=CDN, faults=(), seed=0):
    """The `pullers`, or else all nodes that lack the image, pull it from a measured registry."""
    pullers = pullers or [number for number in range(len(nodes)) if number not in held_by]
    pulls = [Pull(5 + step * turn, number, APP) for turn, number in enumerate(pullers)]
    images = *SAMPLES, Image(APP, layers("app", *sizes), held_by=held_by)
    return Scenario(nodes, images, (*measuring_pulls(), *faults, *pulls), (registry,), age=3, seed=seed)


def _with_first(nodes, **changes):
    return replace(nodes[0], **changes), *nodes[1:]


def _outage(kind, **options):
    """Node 0 has pulled the image, and the only node of a far site needs it."""
    faults = Pull(0, 0, APP), RegistryFault(4.5, kind, **options)
    return rollout(sites(3, 1, round_trip=0.28), [MB, 400], pullers=[3], faults=faults)


_TUNNEL, _LAYERS, _TINY = sites(2, 1, round_trip=0.04, rate=100), [2 * MB] * 6, [40_000] * 30

near_zones = rollout(sites(2, 2, round_trip=0.002, has_zones=True))
far_zones = rollout(sites(2, 2, round_trip=0.16, has_zones=True))
far_sites_without_zones = rollout(sites(3, 2, 2, round_trip=0.2), _TINY)
rolling_through_far_sites = rollout(sites(4, 2, round_trip=0.2), _TINY, step=4)
single_far_node = rollout(sites(4, 1, round_trip=0.28), _TINY, held_by=(0,), pullers=[4])
neighbour_unknown_to_near_owners = rollout(sites(5, 2, round_trip=0.28), _TINY, held_by=(0, 5), pullers=[6])
farther_registry = rollout(sites(2, 2, round_trip=0.08), registry=replace(CDN, latency=0.075))
neighbour_and_tunnel = rollout(_TUNNEL, _LAYERS, held_by=(0, 2))
slow_neighbour = rollout(_with_first(_TUNNEL, up=5), _LAYERS, held_by=(0, 2))
dead_neighbour = rollout(_TUNNEL, _LAYERS, held_by=(0, 2), faults=[NodeFault(5.06, 0, "mirror dies")])
outage = _outage(503)
outage_of_blobs = _outage(503, requests="blobs")
restarted_region = rollout(
    sites(3, 3, round_trip=0.2),
    _LAYERS,
    held_by=(0,),
    pullers=[3, 4, 5],
    faults=[NodeFault(0, number, "mirror dies", 4) for number in (3, 4, 5)],
)
