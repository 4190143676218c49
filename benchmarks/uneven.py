"""Real containerds pull one image while a node is slow.

Parts are named CASE-CONTESTANT, such as `slow_holder-ours`. The contestants are `no_mirror`, `spegel` and
`ours`. In `small_image_first` and `large_layers_first` the slow node starts first, and our mirrors then pull
a second image. In `slow_holder`, the slow node has the image.
"""

from functools import partial

from benchmarks.harness import run
from benchmarks.pulls import MB, Case, measure_cases
from e2e.herds import Links

HEAD_START = 0.25
"""Seconds, enough for the slow node to request the leases first."""

CASES = {
    # With faster links, six mirrors saturate two cores, and the case measures the machine.
    "small_image_first": Case(
        nodes=6,
        links=Links(registry=250.0, node=100.0),
        slow_link=(10.0, 10.0),
        layers=(5 * MB,) * 4,
        head_start=HEAD_START,
        has_next_image=True,
        max_copies=2.0,
    ),
    "large_layers_first": Case(
        nodes=4,
        links=Links(registry=10_000.0, node=400.0),
        slow_link=(40.0, 40.0),
        layers=(20 * MB,) * 3,
        head_start=HEAD_START,
        has_next_image=True,
        max_copies=2.0,
    ),
    "slow_holder": Case(
        nodes=2,
        links=Links(registry=400.0, node=400.0),
        slow_link=(400.0, 20.0),
        layers=(10 * MB,) * 4,
        holders=1,
        max_copies=1.05,
    ),
}

if __name__ == "__main__":
    run("uneven", __doc__ or "", partial(measure_cases, cases=CASES))
