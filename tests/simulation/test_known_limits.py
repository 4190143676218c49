"""A known limit costs no more than its exception allows, and needs no other exception.

A limit without an exception is an `xfail`, so that its fix fails no test.
"""

import pytest

from simulation import known_limits, long_pulls
from simulation.network import MBIT
from simulation.oracle import judge
from simulation.verdict import LATE

UNMEASURED = "pulls leave for an unmeasured registry"


@pytest.mark.parametrize(
    ("name", "exception"),
    [
        ("retry_follows_a_failed_trial", "the registry failed a trial"),
        ("holder_is_blocked_and_lease_holder_is_slow", "two faults at once"),
        ("starved_mirror_resumes_its_downloads", "own mirror starved"),
        ("tag_moves_before_the_retry_without_mirrors", "a retry without mirrors gets a newer image"),
        pytest.param("small_layers_in_different_orders", UNMEASURED, marks=pytest.mark.matrix),
        pytest.param(
            "first_readers_share_one_holder", "finding out the registry's rate", marks=pytest.mark.matrix
        ),
        pytest.param(
            "slow_node_leads_three_zones", "a fault costs each zone a copy", marks=pytest.mark.matrix
        ),
        pytest.param("small_layers_without_redirects", UNMEASURED, marks=pytest.mark.matrix),
        pytest.param("gateway_has_a_slow_disk", "a gateway has a slow disk", marks=pytest.mark.matrix),
        pytest.param(
            "slow_route_to_a_far_registry",
            "leaving a slow route for a far registry",
            marks=pytest.mark.matrix,
        ),
        ("first_trial_is_too_short", "the first measurement is too low"),
        ("first_pull_misses_the_mirror_behind_a_firewall", "a firewall drops the first check"),
        ("failing_registry_falls_silent", None),
    ],
)
def test_only_its_own_exception_covers_a_known_limit(name, exception):
    verdict = judge(getattr(known_limits, name))

    assert verdict.findings == []
    assert {one.circumstance for one in verdict.exceptions} <= {exception}


def test_a_holder_is_as_good_as_the_one_connection_that_was_measured():
    """Three connections would get 60 Mbit/s, but the pull stays with a holder that gives it 12."""
    verdict = judge(long_pulls.only_one_connection_was_measured)

    _, seconds = verdict.seconds(2)
    at_the_measured_rate = long_pulls.EVEN.size / (20 * MBIT)
    assert {one.rule for one in verdict.findings} <= {LATE}
    assert seconds <= 2 * at_the_measured_rate + 3
    assert verdict.copies_of(long_pulls.EVEN) == 0


@pytest.mark.xfail(strict=False, raises=AssertionError, reason="a known limit")
@pytest.mark.parametrize(
    "scenario",
    [long_pulls.only_one_connection_was_measured, known_limits.cache_leaves_while_the_registry_is_silent],
    ids=["only one connection was measured", "a running pull loses its cache"],
)
def test_a_pull_keeps_the_bound(scenario):
    assert judge(scenario).findings == []


def test_a_pull_that_need_not_queue_loses_at_most_an_attempt_to_a_fault_that_it_would_wait_out():
    scenario = known_limits.free_slot_exposes_a_pull_to_a_fault
    last = len(scenario.events) - 1

    verdict = judge(scenario)

    assert len(verdict.control.pulls[last]) == 1
    assert len(verdict.mirrored.pulls[last]) <= 2
    assert verdict.findings == []


def test_the_registry_counts_at_most_the_manifest_of_a_pull_that_has_lost_its_cache():
    verdict = judge(known_limits.cache_leaves_before_the_manifest)

    assert verdict.control.counted_downloads.total() == 0
    assert verdict.mirrored.counted_downloads.total() <= 1
    assert verdict.findings == []
