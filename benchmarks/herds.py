"""Equal nodes pull a new image from a fast registry, over links of 200 Mbit/s that set the pace.

Parts are named CASE-CONTESTANT, such as `two-ours`. The contestants are `no_mirror`, `spegel` and `ours`. In
`two`, `three` and `four`, that many nodes pull one layer of 80 MB together. In `one_holder`, one node has the
image, and three pull it. Our mirrors start anew for each pull, so each herd is a cluster's first.

`first_herds` repeats `three` seven times in each round, because extra copies are rare. It runs only `ours`.
"""

from dataclasses import replace
from functools import partial

from benchmarks.harness import run
from benchmarks.pulls import MB, Case, measure_cases
from e2e.herds import Links

PAIR = Case(
    nodes=2, links=Links(registry=10_000.0, node=200.0), layers=[80 * MB], max_copies=1.1, max_ratio=1.1
)
THREE = replace(PAIR, nodes=3, max_ratio=1.15)
CASES = {
    "two": PAIR,
    "three": THREE,
    "first_herds": replace(THREE, contestants=("ours",), repeats=7),
    "four": replace(THREE, nodes=4),
    "one_holder": replace(PAIR, nodes=4, holders=1, limits_holders=True, max_copies=0.1, max_ratio=None),
}

if __name__ == "__main__":
    run("herds", __doc__ or "", partial(measure_cases, cases=CASES))
