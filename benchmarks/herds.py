"""Equal nodes pull a new image from a fast registry, over links that set the pace.

Parts are named CASE-CONTESTANT, such as `three-ours`. The contestants are `no_mirror`, `spegel`, `ours`, and
`before` for the checkout at $BEFORE. In `three`, `four` and `eight`, that many nodes pull one layer together.
Our mirrors start anew for each pull, so each herd is a cluster's first.
"""

from dataclasses import replace
from functools import partial

from benchmarks.contestants import BASELINES
from benchmarks.harness import run
from benchmarks.pulls import MB, Case, measure_cases
from e2e.herds import Links

THREE = Case(
    nodes=3,
    links=Links(registry=10_000.0, node=200.0),
    layers=[80 * MB],
    contestants=(*BASELINES, "ours", "before"),
    max_copies=1.1,
    max_ratio=1.3,
)
CASES = {
    "three": THREE,
    "four": replace(THREE, nodes=4),
    # Half the rate and the size, so that eight nodes need no more CPU time than four.
    "eight": replace(THREE, nodes=8, links=Links(registry=10_000.0, node=100.0), layers=[40 * MB]),
}

if __name__ == "__main__":
    run("herds", __doc__ or "", partial(measure_cases, cases=CASES))
