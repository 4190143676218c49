"""The oracle objects to each kind of bad pull. Shrinking keeps the failure and drops the rest."""

from collections import Counter
from dataclasses import replace

import pytest

from simulation.cluster import Attempt, Run
from simulation.copies import judge_copies
from simulation.oracle import findings_of
from simulation.pulls import Log, Read
from simulation.registry import Catalog
from simulation.scenario import MB, Image, Node, NodeFault, Pull, Push, RegistryFault, Scenario, layers
from simulation.shrink import shrink
from simulation.verdict import (
    COSTLY,
    EXCEPTED,
    EXCEPTED_COST,
    FAILED,
    LATE,
    NO_COVER,
    WRONG,
    Finding,
    Verdict,
)

OLD = Image("registry.test/app:v1", layers("old", 100))
NEW = replace(OLD, layers=layers("new", 100))
CATALOG = Catalog()
OLD_DIGEST, NEW_DIGEST = (CATALOG.build(image).manifest["digest"] for image in (OLD, NEW))
OUTAGE = RegistryFault(9, "refuses")
TWO_FAULTS = NodeFault(10, 0, "mirror hangs", 9), NodeFault(10, 0, "tcp blocked")


def gets(digest, seconds=1, *, by_mirror=False, reads=()):
    return [Attempt(10, 10 + seconds, digest, "", is_resolved_by_mirror=by_mirror, log=Log(reads=reads))]


def rules_for(scenario, control, mirrored, *, with_one_fault=()):
    def judge(simpler):
        return Verdict(simpler, Run(), Run(), with_one_fault)

    return [one.rule for one in findings_of(Verdict(scenario, control, mirrored), CATALOG, judge)]


FAILS = [Attempt(at, at + 1, None, "not found") for at in (10, 21, 42)]
HANGS = [Attempt(10)]


@pytest.mark.parametrize(
    ("events", "control", "mirrored", "rules"),
    [
        ((), gets(NEW_DIGEST), gets(NEW_DIGEST, 4.9), []),
        ((), gets(NEW_DIGEST), gets(NEW_DIGEST, 5.1), [LATE]),
        ((NodeFault(10, 0, "mirror hangs", 9),), gets(NEW_DIGEST), gets(NEW_DIGEST, 9), [LATE]),
        ((NodeFault(10, 1, "mirror hangs", 9),), gets(NEW_DIGEST), gets(NEW_DIGEST, 9), [EXCEPTED]),
        ((NodeFault(10, 1, "mirror hangs", 2),), gets(NEW_DIGEST), gets(NEW_DIGEST, 9), [LATE]),
        ((NodeFault(12, 1, "disk hangs", 5),), gets(NEW_DIGEST), gets(NEW_DIGEST, 9), [EXCEPTED]),
        ((NodeFault(12, 1, "disk hangs", 2),), gets(NEW_DIGEST), gets(NEW_DIGEST, 9), [LATE]),
        ((), gets(NEW_DIGEST), gets(NEW_DIGEST, 30, reads=[Read(20 * MB, 10, 40, 40)]), [EXCEPTED]),
        ((), gets(NEW_DIGEST), gets(NEW_DIGEST, 30, reads=[Read(20 * MB, 10, 11, 40)]), [LATE]),
        ((), gets(NEW_DIGEST), gets(NEW_DIGEST, 30, reads=[Read(10 * MB, 10, 40, 40)]), [LATE]),
        (TWO_FAULTS, gets(NEW_DIGEST), gets(NEW_DIGEST, 7.9), [EXCEPTED]),
        (TWO_FAULTS, gets(NEW_DIGEST), gets(NEW_DIGEST, 8.1), [LATE]),
        ((), gets(NEW_DIGEST), FAILS, [FAILED]),
        (
            (RegistryFault(10.5, 503, 5, "blobs"),),
            gets(NEW_DIGEST),
            FAILS[:1] + gets(NEW_DIGEST, 12),
            [EXCEPTED],
        ),
        ((RegistryFault(10.5, 503, requests="blobs"),), gets(NEW_DIGEST), FAILS, [LATE]),
        ((RegistryFault(10.5, "silent", requests="blobs"),), gets(NEW_DIGEST), HANGS, [LATE]),
        ((), gets(NEW_DIGEST), gets(OLD_DIGEST, by_mirror=True), [WRONG]),
        ((OUTAGE,), FAILS, gets(NEW_DIGEST, by_mirror=True), []),
        ((OUTAGE,), FAILS, gets(OLD_DIGEST, by_mirror=True), [WRONG]),
        ((OUTAGE,), FAILS, FAILS, [NO_COVER]),
    ],
)
def test_the_second_pull_of_a_moved_tag_is_judged(events, control, mirrored, rules):
    pulls = Pull(1, 0, NEW.name), Pull(10, 1, NEW.name)
    scenario = Scenario((Node(), Node()), (OLD,), (*pulls, Push(0, NEW), *events))
    first = [Attempt(1, 2, NEW_DIGEST, "")]
    runs = (Run({0: first, 1: second}, holders={0: {}, 1: {0: NEW_DIGEST}}) for second in (control, mirrored))

    assert rules_for(scenario, *runs) == rules


def test_a_second_fault_is_no_excuse_if_one_alone_makes_the_pull_late():
    scenario = Scenario((Node(), Node()), (OLD,), (Pull(10, 1, OLD.name), *TWO_FAULTS))
    runs = (Run({0: gets(OLD_DIGEST, seconds)}) for seconds in (1, 7))

    assert rules_for(scenario, *runs, with_one_fault=[Finding(LATE, "", "", 0)]) == [LATE]


@pytest.mark.parametrize(
    ("events", "held_by", "measured", "copies", "rules"),
    [
        ((), (), {1}, 1.04, []),
        ((), (), {1}, 1.06, [COSTLY]),
        ((), (0,), {1}, 0.06, [COSTLY]),
        ((), (), set(), 2, [EXCEPTED_COST]),
        ((), (), set(), 20, [COSTLY]),
        ((NodeFault(10, 0, "mirror hangs", 3),), (), {1}, 1.06, [COSTLY]),
        ((NodeFault(10, 0, "mirror hangs", 9),), (), {1}, 3.04, []),
        ((NodeFault(10, 0, "node dies"),), (), {1}, 3.06, [COSTLY]),
        ((NodeFault(30, 0, "node dies"),), (), {1}, 1.06, [COSTLY]),
    ],
)
def test_only_a_lasting_fault_may_cost_copies(events, held_by, measured, copies, rules):
    image = replace(OLD, layers=layers("app", MB), held_by=held_by)
    scenario = Scenario((Node(down=1),) * 2, (image,), (Pull(10, 1, image.name), *events))
    fetched = Counter({image.layers[0]: copies * MB})
    run = Run({0: gets(OLD_DIGEST, 8)}, measured_lately={0: measured}, fetched=fetched)

    assert rules_for(scenario, run, run) == rules


@pytest.mark.parametrize(("ends_at", "rules"), [(6, [EXCEPTED, EXCEPTED]), (30, [LATE, LATE])])
def test_pulls_on_one_node_excuse_each_other_only_within_their_bounds(ends_at, rules):
    scenario = Scenario((Node(),), (OLD,), (Pull(0, 0, OLD.name), Pull(2, 0, OLD.name)))
    control, mirrored = (
        Run({0: [Attempt(0, first, OLD_DIGEST, "")], 1: [Attempt(2, second, OLD_DIGEST, "")]})
        for first, second in ((1, 2.1), (ends_at, ends_at))
    )

    assert rules_for(scenario, control, mirrored) == rules


@pytest.mark.parametrize(
    ("ends_at", "queued", "rules"), [(20, 18, [EXCEPTED]), (20, 2, [LATE]), (24, 22, [LATE])]
)
def test_a_small_pull_may_queue_until_the_bound_of_a_large_one_beside_it(ends_at, queued, rules):
    scenario = Scenario((Node(),), (OLD,), (Pull(0, 0, OLD.name), Pull(0, 0, OLD.name)))
    control, mirrored = (
        Run(
            {
                0: [Attempt(0, small, OLD_DIGEST, "", log=Log(queued=[(0, queued)]))],
                1: [Attempt(0, 10, OLD_DIGEST, "")],
            }
        )
        for small in (1, ends_at)
    )

    assert rules_for(scenario, control, mirrored) == rules


def logged(reason, *times):
    return [(at, 0, f"repository=registry.test/app cause=unmeasured reason={reason}", True) for at in times]


@pytest.mark.parametrize(
    ("faults", "timeline", "seconds", "rules"),
    [
        ((RegistryFault(0, 429, 3),), logged("registry_failed", 2), 26, [EXCEPTED]),
        ((RegistryFault(0, 429, 3),), logged("registry_failed", 2), 28, [LATE]),
        ((), logged("registry_failed", 2), 26, [LATE]),
        ((), logged("trial_won", 11, 12), 5.9, [EXCEPTED]),
        ((), logged("trial_won", 11, 12), 6.1, [LATE]),
        ((), logged("trial_won", 12), 5.9, [LATE]),
    ],
)
def test_a_trial_excuses_only_the_wait_that_follows_it(faults, timeline, seconds, rules):
    scenario = Scenario((Node(),), (OLD,), (Pull(10, 0, OLD.name), *faults), age=0)
    attempts = [
        Attempt(10, 10 + seconds, OLD_DIGEST, "", log=Log(reads=[Read(1, 10, 50, 50)], queued=[(10, 12)]))
    ]

    assert rules_for(scenario, Run({0: gets(OLD_DIGEST)}), Run({0: attempts}, timeline=timeline)) == rules


@pytest.mark.parametrize(
    ("timeline", "copies", "once_measured", "rules"),
    [
        (logged("trial_won", 11), 0.9, 0, [EXCEPTED_COST]),
        (logged("trial_won", 11), 0.9, 0.9, [COSTLY]),
        (logged("trial_won", 11), 1.1, 0, [COSTLY]),
        (logged("trial_lost", 11), 0.9, 0, [COSTLY]),
    ],
)
def test_a_node_that_leaves_for_an_unmeasured_registry_may_cost_one_copy(
    timeline, copies, once_measured, rules
):
    image = replace(OLD, layers=layers("app", 30 * MB), held_by=(1,))
    scenario = Scenario((Node(),) * 2, (image,), (Pull(10, 0, image.name),))
    first, second = (
        Run({0: gets(OLD_DIGEST)}, timeline=timeline, fetched=Counter({image.layers[0]: one * image.size}))
        for one in (copies, once_measured)
    )
    findings = judge_copies(Verdict(scenario, first, first), lambda other: Verdict(other, second, second))

    assert [one.rule for one in findings] == rules


def test_shrinking_leaves_only_what_the_failure_needs():
    def judge(scenario):
        slow = {number for number, node in enumerate(scenario.nodes) if node.route}
        fails = any(isinstance(one, Pull) and one.node in slow for one in scenario.events)
        return Verdict(scenario, Run(), Run(), [Finding(LATE, "", "")] * fails)

    image = replace(OLD, layers=layers("many", *[100] * 9))
    events = (*(Pull(0, number, image.name) for number in range(3)), OUTAGE)
    large = Scenario((Node(zone="a"), Node(route=2), Node(cpu=1)), (image,), events)

    assert shrink(judge(large), LATE, judge=judge).scenario == Scenario(
        (Node(route=2),), (replace(image, layers=image.layers[:1]),), (Pull(0, 0, image.name),)
    )
