"""Decides whether the findings of a sample of fresh seeds may pass."""

import math

from simulation.verdict import CRASHED, GROWS, LEFT, UNSAFE, WRONG

GRAVE = {WRONG, CRASHED, GROWS, LEFT, UNSAFE}
"""No seed may break these rules. `WRONG` includes the leak of a private image or layer."""

USUAL_SHARE = 0.035
"""The share of seeds that break another rule. Lower it when a large sample shows a lower share."""

DEVIATIONS = 3
"""By how many standard deviations a sample may exceed the usual share, so that chance seldom fails it."""


def objections(broken):
    """Yield the reasons to fail a sample. `broken` has each seed, with the set of rules that it breaks."""
    for seed, rules in broken.items():
        for rule in sorted(rules & GRAVE):
            yield f"no seed may have the finding {rule!r}; run: scripts/simulate {seed} --shrink"
    usual = USUAL_SHARE * len(broken)
    limit = math.ceil(usual + DEVIATIONS * math.sqrt(usual * (1 - USUAL_SHARE)))
    if sum(map(bool, broken.values())) > limit:
        yield f"at most {limit} seeds may break a rule; run: scripts/simulate SEED --shrink"
