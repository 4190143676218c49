"""Simultaneous pulls in large simulated clusters: registry traffic and time until the last node is done.

The swarm engine is real; links, ingests and download slots are simulated, so machine load has no effect. The
parts are `settings` (which also draws docs/swarm.svg), `gpu`, `kraken` and `uneven`.
"""

from __future__ import annotations

from pathlib import Path

from benchmarks import chart
from benchmarks.harness import Bench, quantile, run
from fakes.virtual_swarm import STEP, VirtualSwarm

GBIT = 125_000_000.0
GIGABYTE = 10**9
MIB = 1 << 20
SETTINGS = {"fast nodes": (10.0, 1.0), "equal links": (1.0, 1.0)}
"""Gbit/s of each node, and of the registry."""

LIMITS = {("fast nodes", 100): 1.3, ("fast nodes", 1000): 1.3, ("equal links", 100): 1.8}
"""Upper limits for the makespan, as multiples of the lower bound."""

PLOT = Path(__file__).parent.parent / "docs" / "swarm.svg"
KRAKEN_NODES, KRAKEN_RATE, KRAKEN_STEP = 2_600, 300e6 / GBIT, 4 * MIB
"""Hosts, rate limit and piece size of Kraken's published benchmark.

It delivered 3 GB in two layers from five origins, with a p50 of 10 s and a p99 of 18 s.
"""

GPU_NODES, GPU_LAYERS = 200, [10 * GIGABYTE] * 13
GPU_RATE, GPU_REGISTRY_RATE, GPU_STEP = 25.0, 10.0, 64 * MIB
"""Rates in Gbit/s and step size for a 130 GB model. Steps of 1 MiB would take 25 million events."""


def bound(n: int, size: int, node: float, registry: float) -> float:
    """Return Kumar and Ross's lower bound on the distribution time, in seconds."""
    rates = (registry * GBIT, node * GBIT, (registry + n * node) * GBIT)
    return max(size / rates[0], size / rates[1], n * size / rates[2])


def herd(
    n: int,
    sizes: list[int],
    node: float,
    registry: float,
    *,
    seed: int,
    step: int = STEP,
) -> VirtualSwarm:
    """Simulate pulls that start within 10 ms of each other, and return the finished swarm."""
    swarm = VirtualSwarm(
        n,
        sizes,
        node_rate=node * GBIT,
        registry_rate=registry * GBIT,
        seed=seed,
        has_manifest=False,
        step=step,
    )
    swarm.pull()
    swarm.run(1e6)
    return swarm


def commit_then_serve(n: int, size: int, node: float, registry: float, cap: int = 4) -> float:
    """Return the makespan if nodes serve only complete blobs, each to `cap` readers at a time."""
    holders, at, left = 1, size / (registry * GBIT), n - 1
    while left > 0:
        served = min(left, holders * cap)
        at += size * min(cap, served) / (node * GBIT)
        holders, left = holders + served, left - served
    return at


def measure(bench: Bench) -> None:
    bench.run_part("settings", measure_settings)
    if not bench.is_short:
        bench.run_part("gpu", measure_gpu)
        bench.run_part("kraken", measure_kraken)
    bench.run_part("uneven", measure_uneven)


def measure_settings(bench: Bench) -> None:
    """Distribute one 1 GB blob, and plot the time against no mirror and against `commit_then_serve`."""
    groups, marks = {}, {}
    for n in (10, 100) if bench.is_short else (10, 100, 1000):
        for name, (node, registry) in SETTINGS.items():
            bench.progress(f"{n} nodes, one blob of 1 GB, {name}")
            swarm = herd(n, [GIGABYTE], node, registry, seed=bench.seed)
            best = bound(n, GIGABYTE, node, registry)
            label = f"{name.replace(' ', '_')}_{n}"
            alone, whole = n * GIGABYTE / (registry * GBIT), commit_then_serve(n, GIGABYTE, node, registry)
            bench.figure(f"{label}_bound_s", best)
            bench.figure(f"{label}_makespan_s", swarm.makespan)
            bench.figure(f"{label}_egress", swarm.egress)
            bench.figure(f"{label}_commit_then_serve_s", whole)
            bench.figure(f"{label}_no_mirror_s", alone)
            bench.figure(f"{label}_no_mirror_egress", n)
            bench.at_most(f"egress, {name}, n = {n}", swarm.egress, 1.05)
            bench.at_most(f"404s without a lease, {name}, n = {n}", swarm.uncounted_404s, 0)
            if (name, n) in LIMITS:
                ratio = swarm.makespan / best
                bench.at_most(f"makespan to bound, {name}, n = {n}", ratio, LIMITS[name, n])
            group = f"{n:,} nodes, {name}"
            groups[group], marks[group] = (alone, whole, swarm.makespan), best
    if bench.path is not None:
        title = "1 GB to all nodes, from a registry with 1 Gbit/s; nodes with 10 (fast) or 1 Gbit/s (equal)"
        series = ("no mirror", "whole copies only, 4 at a time", "this mirror (simulated)")
        PLOT.write_text(chart.bars(title, series, groups, "s", marks))


def measure_gpu(bench: Bench) -> None:
    """Distribute a large model to many nodes at once."""
    bench.progress(f"{GPU_NODES} nodes, {len(GPU_LAYERS)} layers of 10 GB")
    swarm = herd(GPU_NODES, GPU_LAYERS, GPU_RATE, GPU_REGISTRY_RATE, seed=bench.seed, step=GPU_STEP)
    best = bound(GPU_NODES, sum(GPU_LAYERS), GPU_RATE, GPU_REGISTRY_RATE)
    bench.figure("gpu_nodes_bound_s", best)
    bench.figure("gpu_nodes_makespan_s", swarm.makespan)
    bench.figure("gpu_nodes_egress", swarm.egress)
    bench.at_most("egress, 200 GPU nodes", swarm.egress, 1.001)
    bench.at_most("makespan to bound, 200 GPU nodes", swarm.makespan / best, 1.15)


def measure_kraken(bench: Bench) -> None:
    """Simulate Kraken's published benchmark, with one registry in place of five origins."""
    bench.progress(f"{KRAKEN_NODES} nodes, two layers of 1.5 GB, 300 MB/s each")
    sizes = [3 * GIGABYTE // 2] * 2
    swarm = herd(KRAKEN_NODES, sizes, KRAKEN_RATE, KRAKEN_RATE, seed=bench.seed, step=KRAKEN_STEP)
    took = [node.finished_at or float("inf") for node in swarm.nodes.values()]
    bench.figure("kraken_setting_bound_s", bound(KRAKEN_NODES, sum(sizes), KRAKEN_RATE, KRAKEN_RATE))
    for name, fraction in (("p50", 0.5), ("p99", 0.99), ("p999", 0.999)):
        bench.figure(f"kraken_setting_{name}_s", quantile(took, fraction))
    bench.figure("kraken_setting_makespan_s", swarm.makespan)
    bench.figure("kraken_setting_egress", swarm.egress)
    bench.at_most("egress, Kraken's setting", swarm.egress, 1.05)
    bench.at_most("p99, Kraken's setting", quantile(took, 0.99), 13.0)


def measure_uneven(bench: Bench) -> None:
    """Distribute 1 GB over 1 Gbit/s links while one node in twenty has a tenth of that rate."""
    n = 200 if bench.is_short else 1000
    swarm = VirtualSwarm(n, [GIGABYTE], node_rate=GBIT, registry_rate=GBIT, seed=bench.seed, step=2 * MIB)
    swarm.pull()
    for node in list(swarm.nodes.values())[::20]:
        node.uplink.rate = node.downlink.rate = GBIT / 10
        swarm.want_no_more(node)
    swarm.run(1e6)
    uniform = herd(n, [GIGABYTE], 1.0, 1.0, seed=bench.seed, step=2 * MIB)
    bench.figure("uneven_fast_nodes_makespan_s", swarm.makespan)
    bench.figure("uneven_egress", swarm.egress)
    bench.at_most("fast nodes' makespan, relative to equal links", swarm.makespan / uniform.makespan, 1.25)


if __name__ == "__main__":
    run("swarm", __doc__ or "", measure)
