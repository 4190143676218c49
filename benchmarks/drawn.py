"""Real containerds in clusters drawn from a seed. Each node's time is compared with its time with no mirror.

`tests/engines/swarm/drawn_clusters.py` draws the clusters. Seeds below 1,000 were used while the rules were designed;
`--seed N` draws from 1,000 N on. The parts are `ours`, and `before` for the checkout at $BEFORE.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import count
from statistics import median

from benchmarks import contestants
from benchmarks.harness import Bench, run
from e2e import herds
from e2e.herds import Herd
from engines.swarm.drawn_clusters import DrawnCluster, draw, worst_ratio
from lab import images
from lab.cluster import Lab
from lab.containerd import NEWEST

CLUSTERS = 20

Result = tuple[DrawnCluster, Sequence[float], Sequence[float], float]
"""A cluster, each node's seconds with no mirror and with the mirror, and the registry's copies."""

_image_numbers = count()


def measure(bench: Bench) -> None:
    names = [
        name for name in ("ours", "before") if bench.wants(name) and contestants.is_available(bench, name)
    ]
    results: dict[str, list[Result]] = {name: [] for name in names}
    for number in range(2 if bench.is_short else CLUSTERS):
        cluster = draw(bench.seed * 1_000 + number)
        bench.progress(f"{cluster.seed}: {cluster}")
        with Lab(nodes=len(cluster.links), containerd=NEWEST) as lab:
            baseline, _ = _pull(lab, cluster, "no_mirror")
            for name in names:
                seconds, copies = _pull(lab, cluster, name)
                results[name].append((cluster, baseline, seconds, copies))
                times = " ".join(
                    f"{ours:.1f}/{theirs:.1f}" for ours, theirs in zip(seconds, baseline, strict=True)
                )
                bench.progress(f"  {name}: {copies:.2f} copies, seconds with/without {times}")
    for name in names:
        with bench.part(name):
            contestants.record_version(bench, name)
            report(bench, results[name])


def report(bench: Bench, results: Sequence[Result]) -> None:
    """Record the figures of a set of clusters. A cluster is as good as its worst node."""
    with_grace = [worst_ratio(seconds, baseline) for _, baseline, seconds, _ in results]
    ratios = [
        [ours / theirs for ours, theirs in zip(seconds, baseline, strict=True)]
        for _, baseline, seconds, _ in results
    ]
    excess = [copies - (cluster.holder is None) for cluster, *_, copies in results if cluster.is_uniform]
    bench.figure("clusters", len(results))
    bench.figure("median node's time relative to no mirror", median(ratio for row in ratios for ratio in row))
    bench.figure("clusters with a node over twice its time", sum(max(row) > 2 for row in ratios))
    bench.figure("clusters with a node over twice its time plus 1 s", sum(ratio > 2 for ratio in with_grace))
    over_bound = [
        any(ours > 2 * theirs + 3 for ours, theirs in zip(seconds, baseline, strict=True))
        for _, baseline, seconds, _ in results
    ]
    bench.at_most("clusters with a node over twice its time plus 3 s", sum(over_bound), 0)
    bench.at_most(
        "share of clusters with a node over 1.25 times plus 1 s",
        sum(ratio > 1.25 for ratio in with_grace) / len(results),
        0.1,
    )
    bench.at_most("worst node's time relative to no mirror", max(map(max, ratios)), 2)
    bench.at_most("extra registry copies among alike nodes", max(excess, default=0), 0.01)
    bench.at_most("registry copies", max(copies for *_, copies in results), 2.01)


def _pull(lab: Lab, cluster: DrawnCluster, contestant: str) -> tuple[list[float], float]:
    """Return each pulling node's seconds, and the registry's copies."""
    number = next(_image_numbers)
    image = images.image(number, cluster.layers)
    reference = lab.registry.push(image, f"drawn/app{number}")
    holder = None if cluster.holder is None else lab.nodes[cluster.holder]
    starts = {node: at for node, at in zip(lab.nodes, cluster.starts, strict=True) if node is not holder}
    with contestants.started(lab, contestant), ExitStack() as stack:
        if holder is not None:
            holder.containerd.pull(reference)
            contestants.wait_advertised(contestant, holder, list(starts), image)
        os.sync()
        stack.callback(herds.lift, lab)
        herds.limit(lab, herds.Links(cluster.registry))
        for node, (down, up) in zip(lab.nodes, cluster.links, strict=True):
            node.namespace.limit_bandwidth(down, upload=up)
        herd, now = stack.enter_context(Herd(lab, image, reference)), 0.0
        for node in sorted(starts, key=starts.__getitem__):
            herd.let_pass(starts[node] - now)
            herd.begin(node)
            now = starts[node]
        herd.wait_ended(timeout=180)
    result = herd.result()
    if result.failed:
        raise RuntimeError(f"pulls failed on nodes {', '.join(result.failed)}\n{lab.describe()}")
    return [result.pulls[node.name].seconds for node in starts], result.egress


if __name__ == "__main__":
    run("drawn", __doc__ or "", measure)
