"""Real containerds on equal links pull one image at the same time.

Parts are named CASE-CONTESTANT, such as `cold-spegel`. The cases with eight nodes are `cold`, `warm`,
`many_layers`, `cold_1.6` and `warm_1.6`. In `many_images`, five nodes pull eight new images at once. `crowd`
has 48 nodes, and `large` needs 45 GB of disk and ten minutes. The contestants are `no_mirror`, `spegel`,
`ours`, and `before` for the checkout at $BEFORE.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from benchmarks.contestants import BASELINES
from benchmarks.harness import run
from benchmarks.pulls import FAST_REGISTRY, MB, Case, measure_cases
from e2e.herds import Links

COLD = Case(
    nodes=8,
    links=Links(registry=200.0, node=400.0),
    contestants=(*BASELINES, "ours", "before"),
    limits={"registry copies": 1.05},
    max_ratios={"before": 1.05},
)
WARM = replace(
    COLD,
    links=FAST_REGISTRY,
    holders=1,
    limits={"registry copies": 0.0, "holder copies": 1.1},
)
CASES = {
    "cold": COLD,
    "warm": WARM,
    "many_layers": replace(COLD, layers=[5 * MB] * 20),
    "cold_1.6": replace(COLD, containerd="1.6.20", contestants=["no_mirror", "ours", "before"]),
    "warm_1.6": replace(WARM, containerd="1.6.20", contestants=["no_mirror", "ours", "before"]),
    "many_images": replace(COLD, nodes=5, images=8, layers=[3 * MB] * 3),
    "crowd": replace(COLD, nodes=48, layers=[5 * MB] * 4, timeout=300.0, limits={}),
    "large": Case(
        nodes=4,
        links=Links(registry=1000.0, node=2000.0),
        layers=[8_000 * MB],
        contestants=["ours"],
        max_rounds=1,
        timeout=540.0,
        limits={"registry copies": 1.001},
    ),
}

if __name__ == "__main__":
    run("herd", __doc__ or "", partial(measure_cases, cases=CASES))
