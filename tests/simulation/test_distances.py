"""Each region gets one copy from the registry, and a node reads from the nearest site that can serve it."""

import pytest

from simulation import distances
from simulation.oracle import judge
from simulation.scenario import Pull


def judge_cleanly(name):
    """Return the verdict on a scenario, which must break no rule."""
    verdict = judge(getattr(distances, name))
    assert verdict.findings + verdict.exceptions == []
    return verdict


def copies_from_registry(verdict):
    return verdict.copies_of(verdict.scenario.images[-1])


def copies_between_sites(verdict):
    return verdict.mirrored.bytes_between_sites / verdict.scenario.images[-1].size


def matrix_case(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


@pytest.mark.parametrize(
    ("name", "regions_without_it"),
    [
        ("far_zones", 2),
        ("neighbour_unknown_to_near_owners", 0),
        matrix_case("restarted_region", 1),
        matrix_case("single_far_node", 1),
        matrix_case("far_sites_without_zones", 3),
        matrix_case("rolling_through_far_sites", 2),
    ],
)
def test_a_far_region_gets_its_own_copy_at_once(name, regions_without_it):
    verdict = judge_cleanly(name)

    assert copies_from_registry(verdict) == regions_without_it
    events = enumerate(verdict.scenario.events)
    for position in (at for at, one in events if isinstance(one, Pull) and one.name == distances.APP):
        without_mirror, with_mirror = verdict.seconds(position)
        assert with_mirror <= without_mirror + 1


@pytest.mark.parametrize("name", [matrix_case("near_zones"), "farther_registry"])
def test_sites_that_are_not_much_farther_than_the_registry_share_a_copy(name):
    verdict = judge_cleanly(name)

    assert copies_from_registry(verdict) == 1
    assert copies_between_sites(verdict) == pytest.approx(1, abs=0.1)


def test_a_neighbour_goes_before_a_holder_behind_a_tunnel():
    verdict = judge_cleanly("neighbour_and_tunnel")

    assert copies_from_registry(verdict) == 0
    assert copies_between_sites(verdict) == pytest.approx(0, abs=0.02)


@pytest.mark.parametrize("name", ["slow_neighbour", "dead_neighbour"])
def test_the_farther_holder_replaces_a_neighbour_that_fails(name):
    assert copies_from_registry(judge_cleanly(name)) == 0


@pytest.mark.parametrize(("name", "failed_attempts"), [("outage", 0), ("outage_of_blobs", 1)])
def test_a_far_holder_serves_in_an_outage(name, failed_attempts):
    pulls = judge_cleanly(name).mirrored.pulls

    *failed, last = pulls[max(pulls)]  # the attempts of the far node, which pulls last

    assert [one.digest for one in failed] == [None] * failed_attempts
    assert last.digest
