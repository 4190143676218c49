"""What `scripts/test seeds` accepts."""

import pytest

from simulation.budget import objections
from simulation.verdict import COSTLY, CRASHED, GROWS, LATE, WRONG


@pytest.mark.parametrize(
    ("rules", "count", "passes"),
    [
        ({LATE, COSTLY}, 13, True),
        ({LATE}, 14, False),
        ({WRONG}, 1, False),
        ({CRASHED, LATE}, 1, False),
        ({GROWS}, 1, False),
    ],
)
def test_a_sample_passes_with_few_minor_findings_and_no_grave_one(rules, count, passes):
    broken = {seed: rules if seed < count else set() for seed in range(150)}

    assert (list(objections(broken)) == []) == passes
