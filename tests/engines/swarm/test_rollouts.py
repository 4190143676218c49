"""Long pulls wait out what the bound can absorb, and pay one copy for a lasting fault."""

from dataclasses import replace

import pytest

from engines.swarm import rollouts
from engines.swarm.containerd import Image
from engines.swarm.herds import LAYER, MB, cluster, cold, seconds_of_others, warm
from engines.swarm.rollouts import Rollout

LONG = Rollout(nodes=4, size=100 * MB, per_connection=60, link=120)


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize(
    "fault",
    [rollouts.holder_pauses, rollouts.registry_pauses, rollouts.own_disk_pauses, rollouts.own_disk_is_slow],
)
def test_a_hiccup_costs_nothing(fault, is_held):
    assert replace(LONG, is_held=is_held).run(fault, at=2)[1] == 0


@pytest.mark.parametrize("slots", [3, 20])
@pytest.mark.parametrize("fault", rollouts.LASTING_FAULTS)
def test_a_lasting_fault_keeps_the_bound_and_costs_one_copy(fault, slots):
    rollout = replace(LONG, slots=slots)
    (seconds, extra), (baseline, _) = (rollout.run(fault, at=2, has_mirrors=has) for has in (True, False))
    assert all(ours <= 2 * theirs + 3 for ours, theirs in zip(seconds, baseline, strict=True))
    assert extra <= 1


def test_a_registry_that_slows_to_a_third_costs_at_most_two_more_copies():
    assert LONG.run(rollouts.registry_slows_down)[1] <= 2


def test_a_slow_spell_of_the_registry_does_not_excuse_a_slow_holder():
    swarm = cluster(2, rate=100, first=(100, 25), registry=100).measure_registry()
    swarm.registry.up /= 4
    for node in swarm.nodes.values():
        swarm.pull([node], Image.of(f"slow on {node.name}", [10 * MB]))
        swarm.run()
        node.started_at = None
    swarm.registry.up *= 4
    assert seconds_of_others(warm(swarm, LAYER)) <= 2 * 8 + 3
    trials = [(one.cause, one.reason) for one in swarm.decisions if one.reason.startswith("trial")]
    assert trials == [("late", "trial_started"), ("late", "trial_won")]


def test_an_unmeasured_registry_that_answers_late_causes_no_stampede():
    swarm = cluster()
    swarm.registry_latency = 3.0
    cold(swarm, image := Image.of("app", [3 * MB])).run()
    assert swarm.copies(image) <= 2


def test_the_end_of_a_large_layer_is_not_worth_a_trial():
    swarm = warm(cluster(2, rate=100), LAYER)
    swarm.run()
    assert swarm.decisions == []


@pytest.mark.parametrize(("nodes", "size"), [(4, 1_000), pytest.param(20, 10_000, marks=pytest.mark.slow)])
def test_disks_that_pause_cost_next_to_nothing(nodes, size):
    rollout = Rollout(nodes, size * MB, per_connection=600, pause_every=1_000 * MB)
    assert rollout.run()[1] <= 0.1
