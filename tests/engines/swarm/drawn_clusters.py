"""Draws ordinary clusters from a seed, for the simulator and for real containerds."""

import math
import random
from dataclasses import dataclass, replace

from engines.swarm.cluster import SimSwarm
from engines.swarm.containerd import Image
from engines.swarm.links import MBIT, Host

MAX_BYTES = 120_000_000
"""The largest image. It keeps eight real containerds on two cores from being limited by the CPU."""


@dataclass(frozen=True)
class DrawnCluster:
    seed: int
    links: tuple[tuple[float, float], ...]
    """Each node's download and upload rates in Mbit/s."""

    registry: float
    layers: tuple[int, ...]
    starts: tuple[float, ...]
    holder: int | None
    """The node that has the image already."""

    sites: tuple[float, ...] = ()
    """Each node's `Host.site`, unless all are at one."""

    @property
    def is_uniform(self):
        return len(set(self.links)) == 1

    def __str__(self):
        links = " ".join(f"{down:.0f}/{up:.0f}" for down, up in self.links)
        starts = " ".join(f"{at:.1f}" for at in self.starts)
        return (
            f"links {links}, registry {self.registry:.0f}, {len(self.layers)} layers of "
            f"{sum(self.layers) / 1e6:.0f} MB, holder {self.holder}, starts {starts}"
        )


def draw(seed):
    """Draw 3 to 8 nodes of 10 to 1,000 Mbit/s. Up to a third of them are 2 to 20 times slower."""
    rng = random.Random(seed)

    def between(low, high):
        return math.exp(rng.uniform(math.log(low), math.log(high)))

    count, rate = rng.randint(3, 8), between(10, 1_000)
    links = [(rate, rate)] * count
    for number in rng.sample(range(count), rng.randint(0, count // 3)):
        slow = rate / between(2, 20)
        links[number] = rng.choice([(slow, slow), (rate, slow), (slow, rate)])
    registry = rate * between(0.5, 8)
    size = min(MAX_BYTES, min(rate, registry) * MBIT * between(1, 4))
    shares = [between(1, 30) for _ in range(rng.choice([1, 2, 4, 6, 12]))]
    spread = rng.choice([0.0, 0.5, 3.0])
    return DrawnCluster(
        seed,
        tuple(links),
        registry,
        tuple(math.ceil(size * share / sum(shares)) for share in shares),
        tuple(rng.uniform(0, spread) for _ in links),
        rng.choice([None, rng.randrange(count)]),
    )


def draw_with_sites(seed):
    """Spread a drawn cluster over two or three sites, with 2 to 280 ms between neighbouring ones."""
    cluster, rng = draw(seed), random.Random(f"sites {seed}")
    step, count = rng.choice([0.002, 0.03, 0.08, 0.16, 0.28]), rng.choice([2, 2, 3])
    return replace(cluster, sites=tuple(step * rng.randrange(count) for _ in cluster.links))


def simulate(cluster, *, has_mirrors=True, is_measured=False):
    """Return each pulling node's seconds, and the registry's copies."""
    hosts = [Host(down * MBIT, up * MBIT) for down, up in cluster.links]
    for host, site in zip(hosts, cluster.sites, strict=False):
        host.site = site
    swarm = SimSwarm(hosts, registry_rate=cluster.registry * MBIT, seed=cluster.seed, has_mirrors=has_mirrors)
    if is_measured:
        swarm.measure_registry()
    image = Image.of(f"drawn {cluster.seed}", cluster.layers)
    pulling = [node for number, node in enumerate(swarm.nodes.values()) if number != cluster.holder]
    for number, (node, start) in enumerate(zip(swarm.nodes.values(), cluster.starts, strict=True)):
        if number == cluster.holder:
            swarm.hold(node, image)
        else:
            swarm.pull([node], image, after=start)
    swarm.run()
    return [node.seconds for node in pulling], swarm.copies(image)


def worst_ratio(seconds, baseline):
    """Return the highest ratio of a node's time to its time with no mirror, after one second's grace."""
    return max((ours - 1) / theirs for ours, theirs in zip(seconds, baseline, strict=True))
