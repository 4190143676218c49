"""Enumerates partial outages. `scripts/test clusters -m ""` runs all of them, and CI a sample."""

import random

import pytest

from engines.outages.cases import (
    BLIND_CASES,
    CASES,
    Case,
    false_cover,
    is_chance,
    missing_cover,
    play,
    recover,
)
from engines.outages.registry import MARKS, Fault

PARTS = 32
_SHUFFLED = random.Random(0).sample(list(enumerate(CASES)), len(CASES))


def _judge(stories):
    """Return the cases that break a law. Random failures may cover one attempt in a thousand."""
    broken, unlucky, exposed = [], [], 0
    for story in stories:
        covered = list(false_cover(story))
        unlucky += [story.case for one in covered if is_chance(story, one)]
        exposed += len(story.attempts) * (story.case.fault.share < 1)
        if not all(is_chance(story, one) for one in covered):
            broken.append(("false cover", story.case))
        if any(missing_cover(story)):
            broken.append(("no cover", story.case))
    return broken + [("chance", case) for case in unlucky if len(unlucky) * 1000 > exposed]


@pytest.mark.parametrize(
    "part", [0, *(pytest.param(one, marks=pytest.mark.matrix) for one in range(1, PARTS))]
)
def test_the_cluster_resolves_a_name_if_and_only_if_its_own_request_keeps_failing(part):
    assert _judge(play(case, seed) for seed, case in _SHUFFLED[part::PARTS]) == []


@pytest.mark.parametrize("mark", MARKS)
def test_a_registry_that_fails_only_probes_resolves_every_name(mark):
    stories = [play(case) for case in BLIND_CASES if case.fault.scope == mark]

    assert [one.case for one in stories if {it.resolver for it in one.queue} != {"registry"}] == []
    assert _judge(stories) == []


@pytest.mark.parametrize("has_cri", [True, False])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param(
            {
                "fault": Fault("challenge", "silent", "project"),
                "latency": 0.5,
                "pods": 4,
                "has_neighbour": True,
            },
            id="a hanging project beside a healthy one",
        ),
        pytest.param({"fault": Fault("HTTP", "slow 5xx"), "latency": 5.0, "pods": 4}, id="a slow recovery"),
        pytest.param(
            {"fault": Fault("token", "5xx", "guests"), "has_secret": False, "pods": 4}, id="only guests fail"
        ),
        pytest.param(
            {"fault": Fault("challenge", "5xx", "project", delay=2.0), "has_neighbour": True},
            id="a failing project beside a busy one",
        ),
    ],
)
def test_evidence_stays_where_it_was_seen(options, has_cri):
    assert _judge([play(Case(**options, has_cri=has_cri))]) == []


@pytest.mark.parametrize("share", [1 / 3, 1 / 2])
def test_random_errors_are_no_outage(share):
    case = Case(Fault("HTTP", "5xx", share=share), pods=30, has_secret=False)

    assert _judge(play(case, seed) for seed in range(4)) == []


@pytest.mark.parametrize("step", ["challenge", "manifest"])
def test_hanging_manifests_are_covered_by_the_first_retry_and_named_by_doctor(step):
    story = play(Case(Fault(step, "silent"), pods=10))

    assert sum(one.resolver == "cluster" for one in story.queue if one.retry <= 1) == 10
    assert any("sick/app" in one and "considered down" in one for one in story.findings)
    assert not any("considered down" in one for one in story.later_findings)


@pytest.mark.parametrize(
    ("fault", "failed", "requests"),
    [
        (Fault("connect", "refused"), 0, 0),
        (Fault("connect", "dropped"), 0, 0),
        (Fault("HTTP", "5xx"), 0, 50),
        (Fault("HTTP", "page"), 0, 50),
        (Fault("token", "5xx"), 30, 200),
    ],
    ids=str,
)
def test_thirty_pods_share_the_proof_of_a_whole_host(fault, failed, requests):
    story = play(Case(fault, pods=30))

    assert [one.resolver for one in story.queue] == [None] * failed + ["cluster"] * 30
    assert story.requests <= requests


@pytest.mark.parametrize("is_parallel", [False, True])
def test_thirty_pods_are_covered_by_the_first_retry_if_only_manifests_fail(is_parallel):
    story = play(Case(Fault("manifest", "5xx"), pods=30, is_parallel=is_parallel))

    assert [one.resolver for one in story.queue] == [None] * 30 + ["cluster"] * 30
    assert story.requests <= 700
    assert story.node.most_repositories_under_test <= 4
    assert _judge([story]) == []


@pytest.mark.parametrize(
    ("fault", "retries"),
    [
        (Fault("manifest", "5xx", delay=4.0), 2),
        pytest.param(Fault("challenge", "5xx"), 1, marks=pytest.mark.matrix),
        pytest.param(Fault("manifest", "silent"), 1, marks=pytest.mark.matrix),
        pytest.param(Fault("manifest", "slow 5xx"), 1, marks=pytest.mark.matrix),
    ],
    ids=str,
)
def test_thirty_pods_at_once_are_covered_however_slowly_manifests_fail(fault, retries):
    story = play(Case(fault, pods=30, is_parallel=True))

    assert sum(one.resolver == "cluster" for one in story.queue if one.retry <= retries) == 30
    assert _judge([story]) == []


@pytest.mark.parametrize("logins", ["checked", "own"])
@pytest.mark.parametrize("failure", ["5xx", "silent"])
def test_an_outage_behind_the_login_is_covered_by_the_first_retry_beside_a_second_pod(failure, logins):
    story = play(Case(Fault("manifest", failure, "logins"), pods=4, logins=logins, has_second_pod=True))

    assert [one.resolver for one in story.queue] == [None] * 4 + ["cluster"] * 4
    assert any("down behind its login" in one for one in story.findings)
    assert _judge([story]) == []


def test_thirty_pods_with_one_secret_share_one_proof():
    story = play(Case(Fault("manifest", "5xx", "logins"), pods=30, logins="checked"))

    assert [one.resolver for one in story.queue] == [None] * 30 + ["cluster"] * 30
    assert story.node.test_pulls <= 30 + 20


@pytest.mark.parametrize("logins", ["checked", "own"])
def test_a_retry_after_a_recovery_costs_one_test_of_its_login(logins):
    assert recover(logins=logins) == (["registry"], 1)


@pytest.mark.parametrize("logins", ["checked", "own"])
def test_a_retry_is_covered_if_the_registry_has_recovered_only_for_guests(logins):
    resolvers, _ = recover(logins=logins, remaining_fault=Fault("token", "5xx", "logins"))

    assert resolvers == ["cluster"]


def test_a_secret_that_the_mirror_does_not_see_is_not_tested():
    story = play(Case(Fault("manifest", "5xx", "logins")))

    assert ({one.resolver for one in story.queue}, story.node.test_pulls) == ({None}, 0)


@pytest.mark.parametrize("logins", ["checked", "own"])
def test_a_revoked_login_is_tested_once_and_stays_refused(logins):
    story = play(Case(Fault("HTTP", "5xx", share=0), pods=10, logins=logins, refuses_logins=True))

    assert ({one.resolver for one in story.attempts}, story.node.registry.refused_tests) == ({None}, 1)


def test_the_guests_errors_prove_an_outage_in_which_containerds_login_is_refused():
    story = play(Case(Fault("manifest", "5xx"), pods=4, logins="own", refuses_logins=True))

    assert [one.resolver for one in story.queue] == [None] * 4 + ["cluster"] * 4
    assert story.node.registry.refused_tests <= 2  # once more after the guests' errors end


@pytest.mark.parametrize(("earlier", "resolver"), [(None, "cluster"), (Fault("/v2/", "no route"), None)])
def test_a_404_for_everything_is_an_outage_only_if_the_root_has_worked(earlier, resolver):
    story = play(Case(Fault("HTTP", "no route"), earlier_fault=earlier))

    assert {one.resolver for one in story.queue} == {resolver}
