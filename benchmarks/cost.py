"""The mirror's CPU time per GB, with real containerds and no link limits.

Parts are named CASE-CONTESTANT, such as `large-spegel`. In `large` and `small`, one node reads layers of
100 and 5 MB from three holders. In `warm` three nodes read from one holder. Three nodes pull a new image in
`cold` (layers of 3 MB), `tiny` (sixty of 20 kB) and `huge` (three of 1 GB, for the peak memory). The
contestants are `no_mirror`, `spegel`, `ours`, and `before` for the checkout at $BEFORE.

$TMPDIR must accept RWF_NOWAIT, as ext4 does. On tmpfs every piece is sent from a thread.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from benchmarks.contestants import BASELINES
from benchmarks.harness import run
from benchmarks.pulls import MB, Case, measure_cases
from e2e.herds import Links

LONE = Case(
    nodes=4,
    holders=3,
    links=Links(registry=100_000.0),
    layers=[100 * MB] * 3,
    contestants=(*BASELINES, "ours", "before"),
    # Bytes that a late pull takes from the registry would cost the mirror nothing.
    flags=["--no-bypass-slow-peers"],
    max_ratios={"no_mirror": 1.0},
)
COLD = replace(LONE, nodes=3, holders=0, max_ratios={})
CASES = {
    "large": LONE,
    "small": replace(LONE, layers=[5 * MB] * 20),
    "warm": replace(LONE, holders=1, max_ratios={}),
    "cold": replace(COLD, layers=[3 * MB] * 20),
    "tiny": replace(COLD, layers=[20_000] * 60, max_ratios={"no_mirror": 1.15}),
    "huge": replace(
        COLD,
        layers=[1_000 * MB] * 3,
        contestants=["ours"],
        max_rounds=1,
        timeout=540.0,
        limits={"peak MiB of one mirror": 128},
    ),
}

if __name__ == "__main__":
    run("cost", __doc__ or "", partial(measure_cases, cases=CASES))
