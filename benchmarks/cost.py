"""The mirror's CPU time per GB, with real containerds and no link limits.

Parts are named CASE-CONTESTANT, such as `large-spegel`. In `large`, one node reads layers of 100 MB from
three holders. In `warm` three nodes read them from one holder. In `cold`, three nodes pull a new image with
layers of 3 MB. The contestants are `no_mirror`, `spegel`, `ours`, and `before` for the checkout at $BEFORE.

In `relay`, one node reads from one holder. `packets` is the same with single packets of 1,500 bytes, and
`many` with 200 layers of 100 kB.

$TMPDIR must accept RWF_NOWAIT, as ext4 does. On tmpfs every piece is read by a thread.
"""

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
    max_copies=0.02,
)
RELAY = replace(LONE, nodes=2, holders=1, contestants=("spegel", "ours", "before"))
CASES = {
    "large": LONE,
    "warm": replace(LONE, holders=1),
    "cold": replace(LONE, nodes=3, holders=0, layers=[3 * MB] * 20, max_copies=1.02),
    "relay": RELAY,
    "packets": replace(RELAY, has_single_packets=True),
    "many": replace(RELAY, layers=[100_000] * 200, contestants=LONE.contestants),
}

if __name__ == "__main__":
    run("cost", __doc__ or "", partial(measure_cases, cases=CASES))
