"""Membership convergence and accuracy, with the real SWIM engine on a simulated network and clock.

The parts are `10`, `100` and `1000` (cluster sizes), and `lifeguard`. Machine load does not affect them.
"""

from __future__ import annotations

from itertools import product
from statistics import median

from benchmarks.harness import Bench, run
from benchmarks.simulated import (
    LIFEGUARD,
    PLAIN_SWIM,
    ObservedCluster,
    StallTotals,
    deaths,
    dissemination,
    false_deaths,
    gc_disabled,
    healing,
)

CRASHES = {10: 20, 100: 20, 1000: 5}
"""Number of crashes to simulate, by cluster size."""

STALL_MEMBERS = 128
STALL_SECONDS = 120.0
STALL_GRID = list(product((1, 8, 32), (8.192, 16.384, 32.768), (0.016, 1.024)))
"""Stalled members, seconds per stall, and seconds between stalls: a subset of the Lifeguard paper's grid."""


def measure(bench: Bench) -> None:
    for size in (10,) if bench.is_short else CRASHES:
        with gc_disabled():
            bench.run_part(str(size), measure_convergence, size)
    bench.run_part("lifeguard", measure_lifeguard)


def measure_convergence(bench: Bench, size: int) -> None:
    """Take one cluster through its start, single crashes, a partition and single joins."""
    observed = ObservedCluster(size, seed=bench.seed)
    bench.figure("all join at once, s", observed.join_all())
    detection = deaths(observed, trials=CRASHES[size])
    bench.figure("crash known to all, median, s", median(detection))
    bench.figure("crash known to all, worst, s", max(detection))
    seconds, declared_dead = healing(observed, minutes=10.0)
    bench.at_most("partition healed, s", seconds, 60.0)
    bench.at_most("live members declared dead while healing", declared_dead, 0)
    observed.cluster.run_for(60.0)  # let the gossip about the merge finish
    bench.at_most("new member known to 99 %, worst, s", max(dissemination(observed, newcomers=20)), 2.0)


def measure_lifeguard(bench: Bench) -> None:
    """Count false failure detections with and without the Lifeguard extensions."""
    plain, lifeguard = StallTotals(), StallTotals()
    for config, total in ((PLAIN_SWIM, plain), (LIFEGUARD, lifeguard)):
        for stalling, stall_time, run_time in STALL_GRID[:1] if bench.is_short else STALL_GRID:
            with gc_disabled():
                false_deaths(
                    config,
                    total,
                    n=STALL_MEMBERS,
                    stalling=stalling,
                    stall_time=stall_time,
                    run_time=run_time,
                    seconds=STALL_SECONDS,
                    seed=bench.seed,
                )
    bench.figure("false positives, plain SWIM", plain.deaths)
    bench.figure("false positives, Lifeguard", lifeguard.deaths)
    bench.figure("datagrams, relative to plain SWIM", lifeguard.datagrams / plain.datagrams)
    bench.figure("bytes, relative to plain SWIM", lifeguard.datagram_bytes / plain.datagram_bytes)
    bench.at_most("false positives, relative to plain SWIM", lifeguard.deaths / max(1, plain.deaths), 0.03)


if __name__ == "__main__":
    run("membership", __doc__ or "", measure)
