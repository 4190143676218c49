import random
from dataclasses import replace

import pytest

from chaos.oracle import CONTROL, FAILED, Holding, Oracle, Pull, Version
from chaos.plan import OUTAGES, REGISTRY, Fault, Kind, draw_faults

VERSIONS = {"app": [Version("old", 0, 6), Version("new", 5, 41), Version(FAILED, 40)]}
PULL = Pull("a", "app", is_authorized=True, began_at=20, ended_at=22, outcome="new")
OUTAGE = Fault(REGISTRY, Kind.REGISTRY, 10, 30)
HELD = {"holdings": {Holding("b", "new", 8)}}
ANY = {"old", "new", FAILED}


@pytest.mark.parametrize("seed", range(20))
def test_a_plan_ends_in_time_limits_outages_and_leaves_two_nodes_healthy(seed):
    faults = draw_faults(random.Random(seed), "abcde", 60)

    assert faults == draw_faults(random.Random(seed), "abcde", 60)
    for fault in faults:
        affected = {one.subject for one in faults if one.began_at <= fault.began_at < one.ended_at}
        outages = [one for one in faults if one.subject == fault.subject and one.kind in OUTAGES]
        assert fault.ended_at <= 60
        assert len(set("abcde") - affected) >= 2
        assert sum(one.ended_at - one.began_at for one in outages) < 7.201


CASES = {
    "no fault": ([], {}, {"new"}),
    "no login": ([], {"is_authorized": False, **HELD}, {FAILED}),
    "during a push": ([], {"began_at": 5.5}, {"old", "new"}),
    "deleted tag": ([], {"began_at": 50, "ended_at": 51, **HELD}, {FAILED}),
    "dead mirror": ([Fault("a", Kind.DIE, 21, 30)], {}, {"new"}),
    "peer without network": ([Fault("b", Kind.CUT, 21, 30)], {}, {"new"}),
    "no network": ([Fault("a", Kind.CUT, 21, 30)], {}, ANY),
    "outage without a holder": ([OUTAGE], {}, ANY),
    "outage with a holder": ([OUTAGE], HELD, {"new"}),
    "outage with a new holder": ([OUTAGE], {"holdings": {Holding("b", "new", 19)}}, ANY),
    "outage with a frozen holder": ([OUTAGE, Fault("b", Kind.FREEZE, 21, 30)], HELD, ANY),
    "slow registry": ([replace(OUTAGE, kind=Kind.SLOW)], HELD, {"new"}),
    "slow registry and no login": ([replace(OUTAGE, kind=Kind.SLOW)], {"is_authorized": False}, {FAILED}),
    "flapping registry": ([replace(OUTAGE, kind=Kind.FLAP)], HELD, {"new", FAILED}),
    "rate limit on a private image": ([replace(OUTAGE, kind=Kind.LIMIT)], HELD, {"new", FAILED}),
    "outage without a mirror": ([OUTAGE], {"node": CONTROL, **HELD}, {"new", FAILED}),
}


@pytest.mark.parametrize(("faults", "changes", "allowed"), CASES.values(), ids=CASES)
def test_allowed_outcomes(faults, changes, allowed):
    assert Oracle(faults, VERSIONS).allowed(replace(PULL, **changes)) == allowed


@pytest.mark.parametrize("change", [{"outcome": "old"}, {"outcome": FAILED}, {"longest_stall": 21}])
def test_a_stale_failed_or_stalled_pull_is_a_violation(change):
    assert len(list(Oracle([], VERSIONS).violations([PULL, replace(PULL, **change)]))) == 1


@pytest.mark.parametrize("pulls", [[], [PULL]])
def test_a_run_that_requires_too_few_successes_fails(pulls):
    [violation] = Oracle([OUTAGE], VERSIONS).violations(pulls)
    assert "too little" in violation
