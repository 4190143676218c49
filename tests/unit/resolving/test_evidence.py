"""The three rules of evidence, with literal times."""

from dataclasses import replace

import pytest

from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import Opinion, ResolveStep
from spegel_gossip.resolving.outages.evidence import (
    HOST,
    IDLE_TIMEOUT,
    MEMORY,
    RUN_LENGTH,
    TEST_INTERVAL,
    TESTS_FOR_PROOF,
    Evidence,
)
from unit.resolving.scripted import (
    CACHE,
    ERROR,
    FOUND,
    MANIFEST_ERROR,
    REFUSED,
    SILENT,
    STALLED,
    TOKEN_ERROR,
    changed,
)

LOGIN = LoginIdentity("key")


def failing(result=ERROR, repository="app", *, times=1, opinion=None):
    """Return the evidence after failed probes at the time 0, and their run."""
    evidence = Evidence()
    for _ in range(times):
        evidence.probed(result, repository, 0, 0)
    run = evidence.open(result, repository, 0, 0)
    if opinion:
        evidence.tested(run, opinion, repository, 0)
    return evidence, run


def test_a_proof_needs_an_unbroken_run_a_fresh_test_and_a_failure_of_the_pulls_own_probe():
    _, run = failing(times=RUN_LENGTH, opinion=Opinion.SERVER_ERROR)

    assert run.is_proved(ERROR, "app", 0)
    for flaw in (
        {"length": RUN_LENGTH - 1},
        {"is_broken": True},
        {"opinion": None},
        {"opinion": Opinion.UNSURE},
    ):
        assert not replace(run, **flaw).is_proved(ERROR, "app", 0), flaw
    assert not run.is_proved(ERROR, "app", TEST_INTERVAL)
    assert replace(run, is_watched=True).is_proved(ERROR, "app", TEST_INTERVAL)


@pytest.mark.parametrize(("latest", "is_proved"), [(SILENT, True), (STALLED, False), (ERROR, False)])
def test_a_stalled_probe_counts_as_failed_only_where_another_has_timed_out(latest, is_proved):
    evidence, run = failing(STALLED, times=RUN_LENGTH, opinion=Opinion.NO_RESPONSE)
    for result in (latest, STALLED):
        evidence.failed(result, "app", 0, 0)

    assert run.is_proved(STALLED, "app", 0) == is_proved


@pytest.mark.parametrize(
    ("probes_get", "opinion", "repository", "now", "due"),
    [
        (changed(ERROR, status=500), Opinion.SERVER_ERROR, "web", 0, 0),
        (REFUSED, Opinion.NO_RESPONSE, "web", TEST_INTERVAL, 1),
        (REFUSED, Opinion.UNSURE, "app", TEST_INTERVAL, TESTS_FOR_PROOF),
        (REFUSED, Opinion.SERVER_ERROR, "app", 0, 0),
        (REFUSED, Opinion.SERVER_ERROR, "web", 0, TESTS_FOR_PROOF),
        (REFUSED, Opinion.NO_RESPONSE, "app", IDLE_TIMEOUT, TESTS_FOR_PROOF),
    ],
)
def test_a_test_pull_serves_later_pulls_only_if_it_failed_as_probes_do(
    probes_get, opinion, repository, now, due
):
    _, run = failing(probes_get, opinion=opinion)
    run.touch(now)

    assert (run.tests_due(repository, now), run.is_refuted(now)) == (due, False)


@pytest.mark.parametrize(
    ("failure", "response", "repository", "is_broken"),
    [
        (ERROR, TOKEN_ERROR, "app", True),
        (ERROR, ERROR, "app", False),
        (ERROR, FOUND, "web", False),
        (REFUSED, ERROR, "web", True),
        (ERROR, changed(FOUND, endpoint=CACHE), "app", False),
        (changed(ERROR, login=LOGIN), FOUND, "app", False),
    ],
)
def test_a_response_ends_only_the_runs_at_the_places_that_it_has_passed(
    failure, response, repository, is_broken
):
    evidence, run = failing(failure)
    earlier, responded_at, now = 1, 2, 3

    evidence.responded(response, ResolveStep.CONNECTION, repository, responded_at)

    assert run.is_broken == is_broken == (evidence.open(failure, "app", earlier, now) is None)
    assert (evidence.open(failure, "app", responded_at, now) is run) != is_broken


@pytest.mark.parametrize(
    ("failure", "times", "is_proved", "is_recovery"),
    [
        (ERROR, 1, False, True),
        (STALLED, 0, False, False),
        (STALLED, 0, True, True),
        (changed(ERROR, login=LOGIN), 1, True, False),
    ],
)
def test_only_the_end_of_failures_that_guests_have_met_is_a_recovery(failure, times, is_proved, is_recovery):
    evidence, run = failing(failure, times=times)
    run.was_proved = is_proved

    evidence.recovered(run, 1)

    assert (evidence.recovered_at("app") == 1) == is_recovery


@pytest.mark.parametrize(
    ("failure", "repository", "at", "has_cache", "is_broken", "is_recovery"),
    [
        (ERROR, "app", 0, True, True, True),
        (ERROR, "app", -1, False, False, False),
        (ERROR, "web", 0, False, False, False),
        (REFUSED, "web", 0, False, True, True),
        (REFUSED, "web", 0, True, False, False),
        (TOKEN_ERROR, "app", 0, False, True, False),
    ],
)
def test_a_pull_ends_the_earlier_runs_that_it_must_have_passed(
    failure, repository, at, has_cache, is_broken, is_recovery
):
    evidence, run = failing(failure)

    evidence.pulled(repository, at, has_cache=has_cache)

    assert (run.is_broken, evidence.recovered_at("app") == at) == (is_broken, is_recovery)
    assert (evidence.failure_of("app", 1) is None) == (at >= 0)


@pytest.mark.parametrize(("repository", "concerned"), [("app", ["app"]), (HOST, ["app", "web"])])
def test_a_failure_concerns_its_repository_or_its_whole_host_until_it_is_forgotten(repository, concerned):
    evidence, _ = failing(ERROR, repository)
    evidence.probed(FOUND, repository, -1, 1)  # An older probe ends later.

    assert [one for one in ("app", "web") if evidence.failure_of(one, 1)] == concerned
    assert (evidence.failure_of("app", MEMORY), evidence.runs(MEMORY)) == (None, [])


def test_a_repository_stays_suspect_while_others_work_unless_its_failure_may_spare_logins():
    evidence, _ = failing()
    assert evidence.is_suspect("web", 0)

    evidence.probed(FOUND, "web", 0, 1)

    assert [evidence.is_suspect(one, 1) for one in ("app", "web")] == [True, False]
    assert not failing(MANIFEST_ERROR)[0].is_suspect("app", 0)


def test_failures_with_unknown_hosts_do_not_lengthen_a_run():
    assert failing(changed(ERROR, has_unknown_hosts=True))[1].length == 0


def test_probes_are_blocked_from_a_test_that_gets_further_until_a_probe_does_too():
    assert not failing(TOKEN_ERROR, opinion=Opinion.GOT_FURTHER)[0].are_probes_blocked
    assert not failing(opinion=Opinion.UNSURE)[0].are_probes_blocked
    evidence, _ = failing(opinion=Opinion.GOT_FURTHER)

    evidence.probed(REFUSED, "app", 0, 0)
    evidence.blocked(0, 0)
    probed_at, pulled_at, later = 1, 2, 3
    evidence.probed(ERROR, "app", probed_at, probed_at)
    evidence.pulled("app", pulled_at, has_cache=False)
    assert [evidence.may_probes_prove(now) for now in (pulled_at, MEMORY)] == [False, True]
    assert evidence.failure_of("app", pulled_at)

    evidence.probed(TOKEN_ERROR, "app", later, later)
    assert evidence.may_probes_prove(later)


@pytest.mark.parametrize(
    ("failure", "pulled_at", "now", "is_blocked"),
    [(REFUSED, 0, 1, True), (ERROR, 0, 1, False), (REFUSED, -1, 1, False), (REFUSED, -1, IDLE_TIMEOUT, True)],
)
def test_another_nodes_blocked_probes_yield_to_a_connection_or_a_later_proof(
    failure, pulled_at, now, is_blocked
):
    evidence, run = failing(failure)
    evidence.proved(run, 0)

    evidence.blocked(pulled_at, now)

    assert evidence.are_probes_blocked == is_blocked
