"""The mirror's CPU time per GB, with real containerds and no link limits.

Parts are named CASE-CONTESTANT, such as `large-spegel`. In `large`, `medium` and `small`, one node reads
layers of 150, 50 and 5 MB from three holders. In `warm` three nodes read from one holder, and in `cold` four
nodes pull a new image. `tiny` has sixty tiny layers on three cold nodes, and in `lone_cold` one node pulls a
new image. The contestants are `no_mirror`, `spegel`, `ours`, and `before` for the checkout at $BEFORE.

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
    layers=[150 * MB] * 3,
    contestants=(*BASELINES, "ours", "before"),
    # Bytes that a late pull takes from the registry would cost the mirror nothing.
    flags=["--no-bypass-slow-peers"],
    max_ratios={"no_mirror": 1.0},
)
CASES = {
    "large": LONE,
    "medium": replace(LONE, layers=[50 * MB] * 6),
    "small": replace(LONE, layers=[5 * MB] * 40),
    "warm": replace(LONE, holders=1, layers=[100 * MB] * 3, max_ratios={}),
    "cold": replace(LONE, holders=0, layers=[5 * MB] * 40, max_ratios={}),
    "tiny": replace(LONE, nodes=3, holders=0, layers=[20_000] * 60, max_ratios={"no_mirror": 1.25}),
    "lone_cold": replace(LONE, nodes=3, holders=0, pullers=1, layers=[25 * MB] * 8, max_ratios={}),
}

if __name__ == "__main__":
    run("cost", __doc__ or "", partial(measure_cases, cases=CASES))
