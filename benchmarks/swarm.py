"""Simulated herds. The engine is real, but TCP and CPU time cost nothing, and machine load has no effect.

`fast` has 32 nodes on 10 Gbit/s links. `link` is one link of pieces with a round trip of 2 ms. `drawn` and
`fresh` are 200 small clusters, and in `fresh` no node has measured the registry.
"""

from collections.abc import Sequence
from functools import partial
from statistics import median

from benchmarks.harness import Bench, run, time_bound
from engines.swarm.cluster import SimSwarm
from engines.swarm.containerd import Image
from engines.swarm.drawn_clusters import DrawnCluster, draw, simulate, worst_ratio
from engines.swarm.links import MBIT, Host

RATE = 10_000 * MBIT
HERD_NODES = 32
SIZE = 1_000_000_000
DRAWN_CLUSTERS = 200

type Result = tuple[DrawnCluster, Sequence[float], Sequence[float], float]
"""A cluster, each node's seconds with no mirror and with the mirror, and the registry's copies."""


def measure(bench: Bench) -> None:
    bench.run_part("drawn", partial(measure_drawn, is_measured=True))
    bench.run_part("fresh", partial(measure_drawn, is_measured=False))
    bench.run_part("link", measure_link)
    bench.run_part("fast", measure_herd)


def measure_drawn(bench: Bench, *, is_measured: bool) -> None:
    results = []
    for number in range(10 if bench.is_short else DRAWN_CLUSTERS):
        cluster = draw(bench.seed * 1_000 + number)
        baseline, _ = simulate(cluster, has_mirrors=False)
        results.append((cluster, baseline, *simulate(cluster, is_measured=is_measured)))
    report(bench, results, is_measured=is_measured)


def report(bench: Bench, results: Sequence[Result], *, is_measured: bool) -> None:
    """Record the figures of a set of clusters. A cluster is as good as its worst node."""
    with_grace = [worst_ratio(seconds, baseline) for _, baseline, seconds, _ in results]
    ratios = [
        [ours / theirs for ours, theirs in zip(seconds, baseline, strict=True)]
        for _, baseline, seconds, _ in results
    ]
    excess = [copies - (cluster.holder is None) for cluster, *_, copies in results if cluster.is_uniform]
    bench.figure("clusters", len(results))
    bench.figure("median node's time relative to no mirror", median(ratio for row in ratios for ratio in row))
    over_bound = [
        any(ours > time_bound(theirs) for ours, theirs in zip(seconds, baseline, strict=True))
        for _, baseline, seconds, _ in results
    ]
    # One of the clusters has two slow nodes, which docs/internals/exceptions.md exempts from the bound.
    bench.at_most("clusters with a node over twice its time plus 3 s", sum(over_bound), 1)
    share = sum(ratio > 1.25 for ratio in with_grace) / len(results)
    bench.at_most("share of clusters with a node over 1.25 times plus 1 s", share, 0.15)
    bench.figure("worst node's time relative to no mirror", max(map(max, ratios)))
    # While the registry is unmeasured, only a trial shows whether it is faster than the peers.
    limit = 0.01 if is_measured else 1.25
    bench.at_most("extra registry copies among alike nodes", max(excess, default=0), limit)
    bench.at_most("registry copies", max(copies for *_, copies in results), 3.5)


def measure_link(bench: Bench) -> None:
    """The second node reads pieces from the first, which is still downloading them."""
    swarm = SimSwarm([Host(RATE, RATE) for _ in range(2)], registry_rate=RATE, latency=0.001)
    started_at = swarm.measure_registry().clock.now
    swarm.pull(swarm.nodes.values(), Image.of("app", [SIZE]))
    bench.at_least("Gbit/s", 8 * SIZE / 1e9 / (swarm.run() - started_at), 3)
    bench.at_least("share of the bytes that moved in pieces", swarm.between_peers / SIZE, 1)


def measure_herd(bench: Bench) -> None:
    """Send one layer to all nodes."""
    size = SIZE // 10 if bench.is_short else SIZE
    hosts = [Host(RATE, RATE) for _ in range(HERD_NODES)]
    swarm = SimSwarm(hosts, registry_rate=RATE, seed=bench.seed, chunk=256 << 10)
    started_at = swarm.measure_registry().clock.now
    image = Image.of("app", [size])
    swarm.pull(swarm.nodes.values(), image)
    seconds = swarm.run() - started_at
    bench.at_most("registry copies", swarm.copies(image), 1)
    bench.at_most("time relative to one download", seconds / (size / RATE), 1.5)


if __name__ == "__main__":
    run("swarm", __doc__ or "", measure)
