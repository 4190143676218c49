"""Real containerds pull one image while a node or a link between sites is slow.

Parts are named CASE-CONTESTANT, such as `slow_link-ours`. The cases are `slow_link`, `slow_link_first`,
`slow_upload`, `slow_upload_first`, `quarter_link_first`, `small_image_first`, `large_layers_first`, `sites`,
`uniform`, `all_slow`, `slow_holder`, `slow_holder_small_layers` and `quarter_holder`. In the `_first` cases
the slow node starts first; otherwise all nodes start together. The contestants are `no_mirror`, `spegel`,
`ours`, and `mixed`, in which every other node runs the checkout at $BEFORE.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from benchmarks.harness import run
from benchmarks.pulls import MB, Case, measure_cases
from e2e.herds import Links

HEAD_START = 0.25
"""Seconds, enough for the slow node to request the leases first."""

SLOW_LINK = Case(
    nodes=6, slow_link=(40.0, 40.0), limits={"registry copies": 2.0}, max_ratios={"no_mirror": 1.1}
)
SLOW_UPLOAD = replace(SLOW_LINK, slow_link=(400.0, 20.0))
SLOW_HOLDER = Case(
    nodes=2,
    links=Links(registry=400.0, node=400.0),
    slow_link=(400.0, 20.0),
    holders=1,
    has_next_image=True,
    limits={"registry copies": 1.05},
)
CASES = {
    "slow_link": SLOW_LINK,
    "slow_link_first": replace(SLOW_LINK, head_start=HEAD_START),
    "slow_upload": SLOW_UPLOAD,
    "slow_upload_first": replace(SLOW_UPLOAD, head_start=HEAD_START),
    "quarter_link_first": replace(SLOW_LINK, slow_link=(100.0, 100.0), head_start=HEAD_START),
    "small_image_first": replace(SLOW_LINK, layers=(7 * MB,) * 4, head_start=HEAD_START),
    "large_layers_first": replace(
        SLOW_LINK,
        nodes=4,
        links=Links(registry=10_000.0, node=400.0),
        layers=(20 * MB,) * 3,
        head_start=HEAD_START,
        has_next_image=True,
        max_ratios={},
    ),
    "sites": Case(
        nodes=6, has_sites=True, limits={"copies between sites": 1.2}, max_ratios={"no_mirror": 1.0}
    ),
    "uniform": Case(
        nodes=6, contestants=["no_mirror", "spegel", "ours", "mixed"], limits={"registry copies": 1.05}
    ),
    "all_slow": Case(nodes=6, links=Links(registry=1000.0, node=40.0), layers=(12 * MB,) * 4),
    "slow_holder": SLOW_HOLDER,
    "slow_holder_small_layers": replace(SLOW_HOLDER, layers=(2 * MB,) * 40),
    "quarter_holder": replace(SLOW_HOLDER, slow_link=(400.0, 100.0), has_next_image=False),
}

if __name__ == "__main__":
    run("uneven", __doc__ or "", partial(measure_cases, cases=CASES))
