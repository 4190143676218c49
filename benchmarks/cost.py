"""The mirror's CPU time per GB, with real containerds and no link limits.

Parts are named CASE-CONTESTANT, such as `warm-spegel`. In `warm`, three nodes read large layers from one
holder. In `many`, one node reads 200 small layers. The contestants are `no_mirror`, `spegel`, `ours`, and
`before` for the checkout at $BEFORE.

$TMPDIR must accept RWF_NOWAIT, as ext4 does. On tmpfs every piece is read by a thread.
"""

from dataclasses import replace
from functools import partial

from benchmarks.contestants import BASELINES
from benchmarks.harness import run
from benchmarks.pulls import MB, Case, measure_cases
from e2e.herds import Links

WARM = Case(
    nodes=4,
    holders=1,
    links=Links(registry=100_000.0),
    layers=[100 * MB] * 3,
    contestants=(*BASELINES, "ours", "before"),
    # Bytes that a late pull takes from the registry would cost the mirror nothing.
    flags=["--no-bypass-slow-peers"],
    max_copies=0.02,
)
CASES = {"warm": WARM, "many": replace(WARM, nodes=2, layers=[100_000] * 200)}

if __name__ == "__main__":
    run("cost", __doc__ or "", partial(measure_cases, cases=CASES))
