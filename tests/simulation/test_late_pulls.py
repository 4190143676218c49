"""Whole nodes keep the bound in each situation that is known to have broken it."""

import pytest

from simulation import late_pulls
from simulation.oracle import judge
from simulation.scenario import (
    MB,
    Corrupt,
    Image,
    Node,
    NodeFault,
    Pull,
    RegistryFault,
    Scenario,
    layers,
    with_other_digests,
)
from simulation.verdict import EXCEPTED
from spegel_gossip.probes.sample import SAMPLE_BYTES
from spegel_gossip.swarm.schedule import SLACK

SITUATIONS = {name: value for name, value in vars(late_pulls).items() if isinstance(value, Scenario)}


@pytest.mark.parametrize("name", SITUATIONS)
def test_a_late_pull_goes_to_the_registry(name):
    verdict = judge(SITUATIONS[name])
    assert verdict.findings == []
    assert {one.circumstance for one in verdict.exceptions if one.rule == EXCEPTED} <= {"own mirror starved"}
    assert verdict.copies <= 2.01 + SAMPLE_BYTES / verdict.mirrored.needed_bytes  # and one timed probe


@pytest.mark.parametrize("salt", range(6))
def test_a_starved_reader_leaves_its_peers_whatever_the_digests(salt):
    """Bytes keep trickling in during the probe, and the digests decide between which ticks they arrive."""
    verdict = judge(with_other_digests(late_pulls.reader_has_50m, salt))

    assert verdict.findings == []
    assert {one.circumstance for one in verdict.exceptions if one.rule == EXCEPTED} <= {"own mirror starved"}


def test_a_wait_behind_other_pulls_counts_against_the_deadline():
    """The last pull has its manifest, and then waits for a slot while the others wait for the slow peer."""
    _, seconds = judge(late_pulls.pulls_queue_behind_a_slow_peer).seconds(4)
    assert seconds < 2 * SLACK  # in virtual time


def test_measurements_outlive_a_restart_of_every_mirror():
    """The layer is too large for a trial that only finds out the registry's rate."""
    image = Image("registry.test/app:v1", layers("app", 40 * MB))
    restarts = [NodeFault(2, node, "mirror stops", 1) for node in range(2)]
    events = Pull(0, 0, image.name), *restarts, Pull(15, 1, image.name)
    verdict = judge(Scenario((Node(up=10), Node()), (image,), events))
    without, actual = verdict.seconds(3)
    assert actual <= 2 * without + 3


@pytest.mark.parametrize("holders", [(0,), (0, 5)])
def test_a_corrupt_copy_fails_one_pull(holders):
    image = Image("registry.test/app:v1", layers("app", 10 * MB), held_by=holders)
    pulls = [Pull(1 + 6 * turn, 1 + turn, image.name) for turn in range(4)]
    verdict = judge(Scenario((Node(),) * 6, (image,), (Corrupt(0, 0, image.layers[0]), *pulls)))
    attempts = [one for attempts in verdict.mirrored.pulls.values() for one in attempts]
    assert sum(one.digest is None for one in attempts) <= 1
    assert sum(one.digest is not None for one in attempts) == 4


def test_a_spoiled_download_from_the_registry_costs_one_more_copy():
    image = Image("registry.test/app:v1", layers("app", 10 * MB))
    events = RegistryFault(0, "spoils", 3, layer=image.layers[0]), *(Pull(1, n, image.name) for n in range(3))
    verdict = judge(Scenario((Node(),) * 3, (image,), events))
    assert [len(attempts) for attempts in verdict.mirrored.pulls.values()] == [2, 2, 2]
    assert verdict.mirrored.fetched[image.layers[0]] == 2 * image.size


def test_a_node_whose_route_spoils_every_download_fails_its_readers_at_most_twice():
    image = Image("registry.test/app:v1", layers("app", 10 * MB))
    pulls = Pull(1, 0, image.name, retries=3), Pull(1.05, 1, image.name, retries=3)
    events = RegistryFault(0, "spoils", node=0, layer=image.layers[0]), *pulls
    attempts = judge(Scenario((Node(),) * 2, (image,), events)).mirrored.pulls[2]
    assert attempts[-1].digest
    assert 1 < len(attempts) <= 3


@pytest.mark.parametrize("lost", [0, 1])
def test_a_holder_that_has_just_died_costs_nothing_at_the_registry(lost):
    image = Image("registry.test/app:v1", layers("app", 2 * MB, 2 * MB), held_by=(0, 1))
    verdict = judge(
        Scenario((Node(),) * 3, (image,), (NodeFault(0, lost, "node dies"), Pull(0.1, 2, image.name)))
    )
    assert verdict.findings == []
    assert verdict.copies < 0.01
