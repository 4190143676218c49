"""Real containerds pull one image while a node is slow.

Parts are named CASE-CONTESTANT, such as `slow_link-ours`. The cases are `slow_link`, `slow_link_first`,
`small_image_first`, `large_layers_first` and `slow_holder`. In the `_first` cases the slow node starts first,
and our mirrors then pull a second image. Otherwise all nodes start together. The contestants are
`no_mirror`, `spegel` and `ours`.
"""

from dataclasses import replace
from functools import partial

from benchmarks.harness import run
from benchmarks.pulls import MB, Case, measure_cases
from e2e.herds import Links

HEAD_START = 0.25
"""Seconds, enough for the slow node to request the leases first."""

SLOW_LINK = Case(nodes=6, slow_link=(40.0, 40.0), max_copies=2.0)
SLOW_FIRST = replace(SLOW_LINK, head_start=HEAD_START, has_next_image=True)
CASES = {
    "slow_link": SLOW_LINK,
    "slow_link_first": SLOW_FIRST,
    "small_image_first": replace(SLOW_FIRST, layers=(7 * MB,) * 4),
    "large_layers_first": replace(
        SLOW_FIRST,
        nodes=4,
        links=Links(registry=10_000.0, node=400.0),
        layers=(20 * MB,) * 3,
    ),
    "slow_holder": Case(
        nodes=2, links=Links(registry=400.0, node=400.0), slow_link=(400.0, 20.0), holders=1, max_copies=1.05
    ),
}

if __name__ == "__main__":
    run("uneven", __doc__ or "", partial(measure_cases, cases=CASES))
