"""Herds that span sites."""

import pytest

from engines.swarm.cluster import SimSwarm
from engines.swarm.containerd import Image
from engines.swarm.drawn_clusters import draw_with_sites, simulate
from engines.swarm.herds import MB, cold, seconds_of_others
from engines.swarm.links import MBIT, Host
from spegel_gossip.swarm.state import Fallback

IMAGE = Image.of("app", [4 * MB, 2 * MB, *[20_000] * 10])


def sites(*counts, apart, zones=0):
    """Each site has `zones` labels of its own, which its nodes take in turn."""
    hosts = [
        Host(400 * MBIT, 400 * MBIT, f"{at}-{number % zones}" if zones else "", site=at * apart)
        for at, count in enumerate(counts)
        for number in range(count)
    ]
    return SimSwarm(hosts, registry_rate=1_000 * MBIT).measure_registry()


@pytest.mark.parametrize("counts", [(20, 20), (30, 4, 1)])
def test_each_region_gets_one_copy(counts):
    swarm = cold(sites(*counts, apart=0.16), IMAGE)
    assert seconds_of_others(swarm) < 1.5
    assert (swarm.copies(IMAGE), swarm.net.between_sites) == (len(counts), 0)


def test_a_large_layer_crosses_to_a_near_site_once():
    swarm = cold(sites(6, 6, apart=0.03), image := Image.of("layer", [20 * MB]))
    swarm.run()
    assert swarm.copies(image) == 1
    assert swarm.net.between_sites <= 1.1 * 20 * MB


@pytest.mark.parametrize("size", [4 * MB, 5 * MB])
@pytest.mark.parametrize("apart", [0.03, 0.16])
def test_a_held_layer_enters_each_zone_of_a_site_once(apart, size):
    swarm, image = sites(8, 8, apart=apart, zones=2), Image.of("held", [size] * 8)
    for holder in (swarm[0], swarm[8]):
        swarm.hold(holder, image)
    swarm.pull([swarm[number] for number in range(1, 16, 2)], image)
    swarm.run()
    assert swarm.net.between_zones <= 2 * 1.1 * 8 * size


def test_a_region_whose_owner_is_dead_still_gets_one_copy():
    swarm = sites(6, 6, apart=0.16)
    swarm.lose(dead := swarm.first_owner(IMAGE.layers[0]))
    dead.host.is_cut = True
    swarm.pull([node for node in swarm.nodes.values() if node is not dead], IMAGE)
    swarm.run()
    assert swarm.from_registry[IMAGE.layers[0]] == 2 * IMAGE.layers[0].size


def test_pieces_fill_a_long_link():
    """One piece for each round trip would take 22 s."""
    swarm = sites(1, 3, apart=0.28)
    swarm.fallback = Fallback.WHEN_STALLED
    assert seconds_of_others(cold(swarm, Image.of("layer", [40 * MB]), head_start=0.3)) < 8


@pytest.mark.parametrize("seed", range(10))
def test_a_drawn_cluster_with_sites_keeps_the_bound(seed):
    drawn = draw_with_sites(seed)
    (seconds, copies), (baseline, _) = simulate(drawn, is_measured=True), simulate(drawn, has_mirrors=False)
    assert all(ours <= 2 * theirs + 3 for ours, theirs in zip(seconds, baseline, strict=True))
    assert copies <= len(set(drawn.sites)) + 2 * (not drawn.is_uniform)
