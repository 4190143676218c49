"""Which pulls share a probe, and what the node and the cluster learn from its result."""

from dataclasses import replace

import pytest
import trio

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.probes.results import (
    CHECK_PATIENCE,
    NO_RESULT,
    Contact,
    ProbeKind,
    ProbeOutcome,
    ResolveStep,
)
from spegel_gossip.resolving.outages.shared_probes import SHARE_WITHIN
from spegel_gossip.resolving.outages.survey_queue import (
    SURVEY_INTERVAL_MS,
    SURVEY_RETRY_MS,
)
from unit.resolving.scripted import (
    A_MOMENT,
    APP,
    CACHE,
    DENIED,
    DROPPED,
    ERROR,
    FOUND,
    MANIFEST_ERROR,
    NO_ROUTE,
    NOT_FOUND,
    REFUSED,
    REGISTRY,
    SILENT,
    TOKEN_ERROR,
    WEB,
    behind,
    changed,
)

ELSEWHERE = replace(APP, registry="other.test")


async def test_a_probe_is_shared_only_with_the_same_request_and_only_at_its_start(node):
    node.result, start = SILENT, node.probes.start
    check, probe = start(APP, ProbeKind.PING), start(APP, ProbeKind.RESOLVE)
    assert (start(WEB, ProbeKind.PING), start(APP, ProbeKind.RESOLVE)) == (check, probe)

    others = [
        start(ELSEWHERE, ProbeKind.PING),
        start(WEB, ProbeKind.RESOLVE),
        start(APP, ProbeKind.RESOLVE, repeats=ERROR),
        start(APP, ProbeKind.RESOLVE, may_join=False),
    ]
    await trio.sleep(SHARE_WITHIN)

    started = [check, probe, *others, start(APP, ProbeKind.RESOLVE)]
    assert len(set(started)) == len(started)


@pytest.mark.parametrize(("check", "is_shared"), [(DENIED, True), (REFUSED, False)])
async def test_a_probe_is_no_longer_shared_once_a_later_probe_has_failed(node, check, is_shared):
    node.by_repository["app"] = SILENT
    older = node.probes.start(APP, ProbeKind.RESOLVE)
    await trio.sleep(A_MOMENT)
    await node.observe(check, kind=ProbeKind.PING)

    first, second = (node.probes.start(APP, ProbeKind.RESOLVE) for _ in range(2))

    assert (first is older, first is second) == (is_shared, True)


async def test_an_outage_that_interrupts_a_survey_is_covered_at_the_first_attempt(node):
    node.result = changed(MANIFEST_ERROR, status=0, step_seconds=SHARE_WITHIN / 2)
    node.survey(APP, follows_pull=True)
    await trio.sleep(A_MOMENT)
    assert node.sent == [ProbeKind.RESOLVE]

    node.result = REFUSED

    assert await node.attempts(1) == [True]


AFTER_ANY_TIMEOUT = 30


@pytest.mark.parametrize(
    ("result", "repeats", "after", "slow"),
    [
        (SILENT, None, CHECK_PATIENCE / 2, []),
        (SILENT, None, CHECK_PATIENCE, [APP]),
        (SILENT, SILENT, CHECK_PATIENCE, []),
        (SILENT, None, AFTER_ANY_TIMEOUT, [APP]),
        (DROPPED, None, AFTER_ANY_TIMEOUT, [APP, WEB]),
        (ERROR, None, AFTER_ANY_TIMEOUT, []),
        (changed(FOUND, step_seconds=CHECK_PATIENCE), None, AFTER_ANY_TIMEOUT, [APP]),
    ],
)
async def test_a_slow_probe_marks_only_the_names_that_would_wait_at_the_same_place(
    node, result, repeats, after, slow
):
    node.result = result
    node.probes.start(APP, ProbeKind.RESOLVE, repeats=repeats)
    await trio.sleep(after)

    assert list(filter(node.probes.is_slow_to_fail, (APP, WEB, ELSEWHERE))) == slow


async def test_the_latest_result_is_that_of_the_last_full_probe_to_begin(node):
    node.by_repository["web"] = SILENT
    older = node.probes.start(WEB, ProbeKind.RESOLVE)
    await trio.sleep(1)
    await node.observe(FOUND)
    await node.observe(FOUND, kind=ProbeKind.CONNECT)
    await node.probes.repeat(WEB, ProbeKind.RESOLVE, SILENT)
    await older.done.wait()
    assert node.probes.latest_result(REGISTRY) == FOUND

    await node.observe(REFUSED, kind=ProbeKind.CONNECT)
    assert node.probes.latest_result(REGISTRY) == REFUSED


async def test_a_probe_that_no_pull_awaits_can_end_a_suspicion_but_not_begin_one(node):
    evidence = node.probes.registry(REGISTRY).evidence

    for result, is_awaited in [(ERROR, False), (ERROR, True), (FOUND, False)]:
        await node.observe(result, is_awaited=is_awaited)
        assert evidence.is_suspect("app", trio.current_time()) == is_awaited


@pytest.mark.parametrize(
    ("before", "kind", "is_fault"),
    [(DENIED, ProbeKind.PING, True), (ERROR, ProbeKind.PING, False), (FOUND, ProbeKind.RESOLVE, False)],
)
async def test_a_404_at_the_root_is_a_fault_only_if_some_node_has_seen_the_root_work(
    start, before, kind, is_fault
):
    peer, node = start(), start()
    node.facts.elsewhere, node.result = peer.facts, NO_ROUTE
    await peer.observe(before, kind=kind)

    steps = [(await node.probes.send(APP, one)).step for one in (ProbeKind.PING, ProbeKind.RESOLVE)]

    assert steps == ([ResolveStep.REQUEST] * 2 if is_fault else [ResolveStep.TOKEN, ResolveStep.DONE])
    assert await node.probes.has_had_root(REGISTRY) == is_fault
    node.endpoints = [replace(CACHE, is_cache=False)]
    assert not await node.probes.has_had_root(REGISTRY)


@pytest.mark.parametrize(
    ("cache", "server", "outcome"),
    [
        (NOT_FOUND, ERROR, ProbeOutcome.FAILED),
        (NOT_FOUND, NOT_FOUND, ProbeOutcome.NOT_FOUND),
        (NOT_FOUND, None, ProbeOutcome.NOT_FOUND),
        (DENIED, ERROR, ProbeOutcome.DENIED),
    ],
)
async def test_only_a_caches_miss_passes_on_the_failure_of_its_registry(node, cache, server, outcome):
    assert (await node.observe(behind(cache, server))).result.outcome is outcome


@pytest.mark.parametrize(
    ("seen", "latest", "contact"),
    [
        (FOUND, REFUSED, Contact.COMPLETED),
        (TOKEN_ERROR, REFUSED, Contact.RESPONDED),
        (ERROR, REFUSED, Contact.CONNECTED),
        (REFUSED, REFUSED, Contact.NONE),
        (behind(TOKEN_ERROR, ERROR), REFUSED, Contact.NONE),
        (behind(FOUND), behind(REFUSED, REFUSED), Contact.COMPLETED),
        (behind(FOUND), NO_RESULT, Contact.COMPLETED),
    ],
)
async def test_a_node_keeps_what_a_peers_probes_have_reached_at_the_hosts_in_use(
    start, seen, latest, contact
):
    peer, node = start(is_reached=False), start(is_reached=False)
    node.facts.elsewhere = peer.facts
    await peer.observe(seen)

    await node.probes.contacts.adopt(REGISTRY, latest)
    peer.facts.clear()

    assert node.probes.contacts.contact(REGISTRY, latest) is contact


NEVER_BLOCKED, PEER_BLOCKED_AT, NODE_BLOCKED_AT = range(3)


@pytest.mark.parametrize(
    ("result", "blocked_at_ms"),
    [(REFUSED, NODE_BLOCKED_AT), (ERROR, PEER_BLOCKED_AT), (TOKEN_ERROR, NEVER_BLOCKED)],
)
async def test_a_connection_withdraws_own_blocked_probes_and_a_response_overrules_a_peers(
    start, result, blocked_at_ms
):
    node = start(is_reached=False)
    node.facts.elsewhere[FactKey(FactKind.PROBES_BLOCKED, REGISTRY)] = Fact(PEER_BLOCKED_AT)
    node.probes.contacts.record_blocked(REGISTRY, NODE_BLOCKED_AT)

    await node.observe(result)

    assert await node.probes.contacts.blocked_at_ms(REGISTRY) == blocked_at_ms


async def test_a_check_leaves_no_fact_about_a_repository(node):
    await node.observe(DENIED, kind=ProbeKind.PING)

    assert {key.topic for key in node.facts} == {REGISTRY}


async def surveys_after_a_pull(node):
    node.sent.clear()
    node.survey(APP, follows_pull=True)
    await trio.sleep(1)
    return len(node.sent)


@pytest.mark.parametrize(
    ("result", "probes", "interval_ms"),
    [
        (FOUND, 1, SURVEY_INTERVAL_MS),
        (behind(FOUND), 1, SURVEY_INTERVAL_MS),
        (NOT_FOUND, 1, SURVEY_INTERVAL_MS),
        (TOKEN_ERROR, 1, SURVEY_RETRY_MS),
        (NO_RESULT, 1, SURVEY_RETRY_MS),
    ],
)
async def test_pulls_cause_one_survey_in_each_interval(node, result, probes, interval_ms):
    node.result = result
    margin = 5

    for pause, expected in [(0, probes), (interval_ms / 1000 - margin, 0), (margin, probes)]:
        await trio.sleep(pause)
        assert await surveys_after_a_pull(node) == expected


@pytest.mark.parametrize(("contact", "probes"), [(Contact.COMPLETED, 0), (Contact.RESPONDED, 1)])
async def test_a_peers_completed_survey_serves_the_cluster(start, contact, probes):
    peer, node = start(is_reached=False), start(is_reached=False)
    node.facts.elsewhere = peer.facts
    await peer.observe(changed(FOUND, contact=contact))

    assert await surveys_after_a_pull(node) == probes


async def test_a_pause_postpones_a_survey(node):
    node.is_paused = True
    assert await surveys_after_a_pull(node) == 0

    node.is_paused = False
    node.upstreams.surveyor.resume()
    await trio.sleep(1)

    assert node.sent == [ProbeKind.RESOLVE]
