"""Whole clusters resolve names to the right image, whatever their clocks and their containerd."""

from dataclasses import replace

import pytest

from simulation.oracle import judge
from simulation.scenario import (
    MB,
    Cache,
    DeclareOutage,
    Image,
    Import,
    Node,
    NodeFault,
    Pull,
    Push,
    Registry,
    RegistryFault,
    RemoveCache,
    Scenario,
    StepClock,
    layers,
)

NAME = "registry.test/app:v1"
OLD, NEW = Image(NAME, layers("old", MB)), Image(NAME, layers("new", MB))
THREE = (Node(), Node(), Node())
FAST_CLOCK = (Node(clock=120), Node(), Node())
RESTARTS = tuple(NodeFault(20, node, "mirror stops", 1) for node in range(3))

SCENARIOS = {
    "parallel pulls under an anonymous rate limit": Scenario(
        THREE,
        (OLD,),
        (
            Pull(0, 0, NAME),
            Push(5, NEW),
            RegistryFault(5, 429, requests="anonymous"),
            Pull(6, 1, NAME, has_login=True),
            Pull(6.6, 1, NAME, has_login=True),
        ),
        (Registry(has_logins=True, hesitation=0.5),),
    ),
    "an expired outage and a slow clock": Scenario(
        THREE,
        (OLD,),
        (
            Pull(0, 0, NAME),
            DeclareOutage(2, 0, 10),
            Push(15, NEW),
            *RESTARTS,
            StepClock(20.5, 1, -3600),
            Pull(25, 1, NAME),
        ),
    ),
    "an outage that expires while all mirrors are down": Scenario(
        THREE,
        (OLD,),
        (
            Pull(0, 0, NAME),
            DeclareOutage(2, 0, 18.5),
            Push(15, NEW),
            *RESTARTS,
            StepClock(20.5, 1, -3600),
            Pull(23, 1, NAME),
        ),
    ),
    "a moved tag and a fast clock": Scenario(
        FAST_CLOCK,
        (OLD,),
        (
            Pull(0, 0, NAME),
            Push(3, NEW),
            Pull(4, 1, NAME),
            RegistryFault(20, "refuses"),
            Pull(21, 1, NAME),
            Pull(21, 2, NAME),
        ),
    ),
    "two imports and a fast clock": Scenario(
        FAST_CLOCK,
        (),
        (
            RegistryFault(0, "refuses"),
            Import(0, 0, OLD),
            Import(5, 1, NEW),
            Pull(10, 2, NAME),
            *RESTARTS,
            Pull(30, 2, NAME),
        ),
        settings=(("resolve-policy", ".*=cluster"),),
    ),
    "silence without a response timeout": Scenario(
        (Node(containerd="2.1.4"),) * 3,
        (OLD,),
        (Pull(0, 0, NAME), RegistryFault(5, "silent"), Pull(6, 1, NAME)),
    ),
    "the policy cluster and a holder that pauses": Scenario(
        (Node(down=100),) * 3,
        (Image(NAME, layers("large", 5 * MB, 5 * MB)),),
        (
            Pull(0, 0, NAME),
            RegistryFault(5, "refuses"),
            Pull(6, 1, NAME),
            NodeFault(6.2, 0, "mirror hangs", 3),
        ),
        settings=(("resolve-policy", ".*=cluster"),),
    ),
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_every_pull_gets_the_right_image_at_its_first_attempt(name):
    verdict = judge(SCENARIOS[name])

    assert [one.text for one in verdict.findings] == []
    assert all(attempts[0].digest for attempts in verdict.mirrored.pulls.values())


@pytest.mark.parametrize(
    "second_pull",
    [(Pull(2, 0, NAME),), (RegistryFault(3, 429, 1, "manifests", node=0), Pull(3.2, 0, NAME, retries=0))],
    ids=["succeeds", "fails"],
)
def test_a_slow_pull_of_the_old_image_does_not_roll_the_tag_back(second_pull):
    slow_pull = RegistryFault(0, "late", 0.5, "blobs", node=0, delay=8), Pull(0, 0, NAME)
    outage = RegistryFault(14, "refuses"), Pull(30, 2, NAME)
    events = *slow_pull, Push(1, NEW), Pull(1.5, 1, NAME), *second_pull, *outage

    assert [one.text for one in judge(Scenario(THREE, (OLD,), events)).findings] == []


def test_a_cache_that_serves_anyone_does_not_make_a_repository_public():
    private = Image(NAME, OLD.layers, is_private=True)
    with_cache = Pull(0, 0, NAME, has_login=True), RemoveCache(5)
    events = *with_cache, RegistryFault(6, 429, requests="anonymous"), Pull(20, 1, NAME, retries=1)
    verdict = judge(Scenario(THREE, (private,), events, (Registry(has_logins=True, cache=Cache("open")),)))

    assert verdict.findings == []
    assert [one.digest for one in verdict.mirrored.pulls[3]] == [None, None]


def test_a_cache_with_its_own_path_is_not_delayed_by_a_blocked_registry():
    events = RegistryFault(0, "unreachable"), Pull(1, 0, NAME), Pull(15, 1, NAME)
    verdict = judge(Scenario(THREE, (OLD,), events, (Registry(cache=Cache("public", "/hub")),)))

    assert verdict.findings + verdict.exceptions == []


def test_a_spare_with_a_later_date_does_not_hide_the_pull_of_a_slow_clock():
    events = (
        Pull(0, 0, NAME),
        Push(10, NEW),
        Pull(11, 1, NAME),
        RegistryFault(13, "refuses"),
        Pull(15, 1, NAME),
    )
    settings = ("min-copies", "3"), ("spare-delay", "2s")
    verdict = judge(Scenario((Node(), Node(clock=-3600), Node()), (OLD,), events, settings=settings))

    assert verdict.findings == []
    assert verdict.mirrored.pulls[4][-1].digest == verdict.mirrored.pulls[2][-1].digest


def test_a_failure_in_an_earlier_outage_does_not_make_a_first_attempt_a_retry():
    events = (
        Pull(0, 0, NAME),
        RegistryFault(5, 503, 30, requests="manifests"),
        Pull(6, 1, NAME, has_login=True, retries=0),
        Pull(7, 1, NAME, has_login=True),
        Push(60, NEW),
        RegistryFault(900, 503, requests="anonymous"),
        Pull(901, 1, NAME, has_login=True),
    )
    pulls = judge(Scenario((Node(), Node()), (OLD,), events, (Registry(has_logins=True),))).mirrored.pulls

    assert pulls[3][-1].digest == pulls[0][-1].digest
    assert pulls[6][-1].digest not in {None, pulls[0][-1].digest}


@pytest.mark.parametrize("kind", ["refuses", "unreachable", "no such host", "silent", 503, 429])
@pytest.mark.parametrize("has_moved", [False, True], ids=["current", "moved"])
def test_a_node_with_a_fault_of_its_own_gets_only_the_current_image(kind, has_moved):
    events = (
        Pull(0, 0, NAME),
        *[Push(5, NEW)] * has_moved,
        RegistryFault(10, kind, node=1),
        Pull(20, 1, NAME, retries=2),
    )

    # Later releases time out by themselves, which takes longer than the run.
    nodes = (Node(containerd="2.1.4"),) * 3 if kind == "silent" else THREE

    verdict = judge(Scenario(nodes, (OLD,), events))

    assert [one.text for one in verdict.findings] == []
    assert bool(verdict.mirrored.pulls[len(events) - 1][-1].digest) != has_moved


@pytest.mark.parametrize(
    "outage",
    [
        RegistryFault(25, "refuses"),
        RegistryFault(25, 503, requests="downloads"),
        RegistryFault(25, 429, requests="downloads"),
        DeclareOutage(25, 0, 600),
    ],
    ids=["down", "downloads fail", "rate limit", "declared"],
)
def test_no_node_gets_a_blocked_image_in_a_later_outage(outage):
    blocked = replace(OLD, blocked_with=412, held_by=(0,), has_index=True)
    events = Pull(5, 1, NAME, retries=3), outage, Pull(30, 2, NAME, retries=1)

    verdict = judge(Scenario(THREE, (blocked,), events))

    assert [one.text for one in verdict.findings] == []
    assert {one.digest for attempts in verdict.mirrored.pulls.values() for one in attempts} == {None}
