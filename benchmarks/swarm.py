"""Simulated herds. The engine is real, but TCP and CPU time cost nothing, and machine load has no effect.

The parts are `equal` and `uneven`, with 1,000 nodes each, and `drawn` and `fresh`, with 200 small clusters.
In `fresh`, no node has measured the registry.
"""

from __future__ import annotations

from functools import partial

from benchmarks.drawn import report
from benchmarks.harness import Bench, run
from fakes.drawn_clusters import draw, simulate
from fakes.sim_containerd import Image
from fakes.sim_links import MBIT, Host
from fakes.sim_swarm import SimSwarm

RATE = 1_000 * MBIT
SIZE = 1_000_000_000
DRAWN_CLUSTERS = 200


def measure(bench: Bench) -> None:
    bench.run_part("drawn", partial(measure_drawn, is_measured=True))
    bench.run_part("fresh", partial(measure_drawn, is_measured=False))
    bench.run_part("equal", measure_herd, 0)
    bench.run_part("uneven", measure_herd, 20)


def measure_drawn(bench: Bench, *, is_measured: bool) -> None:
    results = []
    for number in range(10 if bench.is_short else DRAWN_CLUSTERS):
        cluster = draw(bench.seed * 1_000 + number)
        baseline, _ = simulate(cluster, has_mirrors=False)
        results.append((cluster, baseline, *simulate(cluster, is_measured=is_measured)))
    report(bench, results)


def measure_herd(bench: Bench, slow_every: int) -> None:
    """Send one layer over 1 Gbit/s links. Every `slow_every`-th node has a tenth, and is not timed."""
    count, size = (50, SIZE // 10) if bench.is_short else (1_000, SIZE)
    rates = [RATE / 10 if slow_every and not number % slow_every else RATE for number in range(count)]
    swarm = SimSwarm(
        [Host(rate, rate) for rate in rates], registry_rate=RATE, seed=bench.seed, chunk=256 << 10
    )
    started_at = swarm.measure_registry().clock.now
    image = Image.of("app", [size])
    swarm.pull(swarm.nodes.values(), image)
    for node in swarm.nodes.values():
        if node.host.up < RATE:
            del swarm.pulling[node]
    seconds = swarm.run() - started_at
    bench.figure("nodes", count)
    bench.figure("megabytes", size / 1e6)
    bench.figure("seconds", seconds)
    bench.at_most("registry copies", swarm.copies(image), 2 if slow_every else 1)
    bench.at_most("time relative to one download", seconds / (size / RATE), 1.3)


if __name__ == "__main__":
    run("swarm", __doc__ or "", measure)
