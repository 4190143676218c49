"""A far registry's round trips neither cost a copy nor keep a late pull with its peers."""

import pytest

from simulation import far_registries
from simulation.cluster import run
from simulation.faults import trials
from simulation.oracle import judge
from simulation.registry import Catalog
from simulation.scenario import MB
from simulation.verdict import LATE


@pytest.mark.parametrize(("size", "slow_start"), [(1000, 0), (100_000, 2), (MB, 6)])
def test_a_pull_pays_for_its_handshakes_logins_and_slow_start(size, slow_start):
    """`tests/e2e/harness/test_hosted_model.py` counts the same 21 round trips for a real containerd."""
    scenario = far_registries.rollouts([0], sizes=[size], round_trip=1)

    (attempt,) = run(scenario, Catalog(), has_mirrors=False).pulls[0]

    assert round(attempt.ended_at) == 21 + slow_start


def test_the_first_herd_does_not_take_the_distance_for_slow_peers():
    verdict = judge(far_registries.first_herd)

    assert verdict.findings + verdict.exceptions == []
    assert trials(verdict.mirrored, cause="unmeasured") == []


def test_a_small_trial_wins_despite_its_login_and_slow_start():
    verdict = judge(far_registries.small_trial)

    assert trials(verdict.mirrored, reason="trial_won")
    assert LATE not in {one.rule for one in verdict.findings}


@pytest.mark.parametrize("name", ["lossy_herd", pytest.param("lossy_holder", marks=pytest.mark.matrix)])
def test_a_pull_leaves_peers_that_lose_packets_in_time(name):
    verdict = judge(getattr(far_registries, name))

    assert verdict.findings + verdict.exceptions == []
