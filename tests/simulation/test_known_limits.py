"""A known limit costs no more than its exception allows, and needs no other exception."""

import pytest

from simulation import known_limits
from simulation.oracle import judge

UNMEASURED = "pulls leave for an unmeasured registry"


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("name", "exception"),
    [
        ("retry_follows_a_failed_trial", "the registry failed a trial"),
        ("holder_is_blocked_and_lease_holder_is_slow", "two faults at once"),
        ("starved_mirror_resumes_its_downloads", "own mirror starved"),
        ("tag_moves_before_the_retry_without_mirrors", "a retry without mirrors gets a newer image"),
        ("small_layers_in_different_orders", UNMEASURED),
        ("first_readers_share_one_holder", "finding out the registry's rate"),
        ("slow_node_leads_three_zones", "a fault costs each zone a copy"),
        ("failing_registry_falls_silent", None),
    ],
)
def test_only_its_own_exception_covers_a_known_limit(name, exception):
    verdict = judge(getattr(known_limits, name))

    assert verdict.findings == []
    assert {one.circumstance for one in verdict.exceptions} <= {exception}
