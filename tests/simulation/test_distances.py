"""Each region gets one copy from the registry, and a node reads from the nearest site that can serve it."""

import pytest

from simulation import distances
from simulation.oracle import judge
from simulation.scenario import Pull


def outcome(name):
    """Return the verdict, and the copies of the image from the registry and between the sites."""
    verdict = judge(getattr(distances, name))
    assert verdict.findings + verdict.exceptions == []
    image = verdict.scenario.images[-1]
    return verdict, verdict.copies_of(image), verdict.mirrored.bytes_between_sites / image.size


def rare(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


@pytest.mark.parametrize(
    ("name", "regions"),
    [
        ("far_zones", 2),
        ("neighbour_unknown_to_near_owners", 0),
        rare("restarted_region", 1),
        rare("single_far_node", 1),
        rare("far_sites_without_zones", 3),
        rare("rolling_through_far_sites", 2),
    ],
)
def test_a_far_region_gets_its_own_copy_at_once(name, regions):
    verdict, copies, _ = outcome(name)
    assert copies == regions
    events = enumerate(verdict.scenario.events)
    for position in (at for at, one in events if isinstance(one, Pull) and one.name == distances.APP):
        without, actual = verdict.seconds(position)
        assert actual <= without + 1


@pytest.mark.parametrize("name", [rare("near_zones"), "farther_registry"])
def test_sites_that_are_not_much_farther_than_the_registry_share_a_copy(name):
    assert outcome(name)[1:] == (1, pytest.approx(1, abs=0.1))


def test_a_neighbour_goes_before_a_holder_behind_a_tunnel():
    assert outcome("neighbour_and_tunnel")[1:] == (0, pytest.approx(0, abs=0.02))


@pytest.mark.parametrize("name", ["slow_neighbour", rare("dead_neighbour")])
def test_the_farther_holder_replaces_a_neighbour_that_fails(name):
    assert outcome(name)[1] == 0


@pytest.mark.parametrize(("name", "attempts"), [rare("outage", 1), ("outage_of_blobs", 2)])
def test_a_far_holder_serves_in_an_outage(name, attempts):
    pulls = outcome(name)[0].mirrored.pulls
    assert [bool(one.digest) for one in pulls[max(pulls)]] == [False] * (attempts - 1) + [True]
