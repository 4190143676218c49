"""What `doctor` says about a registry, and which probes it repeats."""

import pytest
import trio

from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import Opinion, ProbeKind
from spegel_gossip.util.findings import RECHECK_INTERVAL
from unit.resolving.scripted import (
    APP,
    BAD_CERTIFICATE,
    DENIED,
    ERROR,
    MANIFEST_ERROR,
    REFUSED,
    REGISTRY,
    SILENT,
    THROTTLED,
    TOKEN_ERROR,
    WEB,
    changed,
)

DOWN = f"{REGISTRY} is considered down ("
UNKNOWN_HOSTS = changed(ERROR, has_unknown_hosts=True)


def assert_reports(node, *phrases):
    """Assert one finding for each phrase, and no other except that all is well."""
    found = [one.summary for one in node.parts.report.findings() if "no upstream" not in one.summary]
    assert len(found) == len(phrases), found
    assert all(phrase in summary for phrase, summary in zip(phrases, found, strict=True)), found


@pytest.mark.parametrize(
    ("result", "opinion", "phrases"),
    [
        (DENIED, None, []),
        (REFUSED, Opinion.NO_RESPONSE, [DOWN]),
        (ERROR, Opinion.SERVER_ERROR, [DOWN]),
        (ERROR, Opinion.GOT_FURTHER, ["but the mirror's probes do not"]),
        (ERROR, Opinion.UNSURE, ["could not confirm an outage"]),
        (UNKNOWN_HOSTS, None, ["cannot see which hosts"]),
        (MANIFEST_ERROR, Opinion.SERVER_ERROR, [f"{REGISTRY}/app is considered down"]),
        (MANIFEST_ERROR, Opinion.GOT_FURTHER, []),
    ],
)
async def test_a_warning_lasts_until_a_declaration_or_a_recheck_that_succeeds(node, result, opinion, phrases):
    report = node.parts.report
    node.result, node.containerd.opinions = result, [opinion] * 10
    await node.attempts(2)
    assert report.considered_down() == [REGISTRY] * (DOWN in phrases)

    node.is_declared_down = True
    assert_reports(node)
    node.is_declared_down = False

    for node.result in (MANIFEST_ERROR if result is MANIFEST_ERROR else ERROR, BAD_CERTIFICATE, DENIED):
        assert_reports(node, *phrases)
        node.sent.clear()
        await trio.sleep(RECHECK_INTERVAL + 1)
        await report.recheck()
        await report.recheck()
        assert len(node.sent) == len(phrases)
    assert_reports(node)


async def test_a_recheck_that_cannot_see_all_hosts_is_no_recovery(node):
    await node.observe(changed(THROTTLED, has_unknown_hosts=True))
    await trio.sleep(RECHECK_INTERVAL + 1)

    await node.parts.report.recheck()

    assert_reports(node, "cannot see which hosts")


async def test_a_failed_connection_is_rechecked_with_a_request_whose_success_gives_cover(start):
    node = start(is_reached=False)
    node.upstreams.note_pulled_image(APP)
    await node.observe(REFUSED, kind=ProbeKind.CONNECT)
    await trio.sleep(RECHECK_INTERVAL + 1)
    node.result = DENIED

    await node.parts.report.recheck()

    node.result = REFUSED
    assert await node.attempts(1) == [True]


@pytest.mark.parametrize(
    ("result", "kind", "has_pulled", "phrases"),
    [
        (REFUSED, ProbeKind.PING, False, ["air-gapped"]),
        (REFUSED, ProbeKind.PING, True, ["no outage cover"]),
        (BAD_CERTIFICATE, ProbeKind.RESOLVE, True, ["no outage cover"]),
        (BAD_CERTIFICATE, ProbeKind.PING, True, []),
        (changed(DENIED, contact=TOKEN_ERROR.contact), ProbeKind.RESOLVE, True, []),
    ],
)
async def test_a_registry_that_never_responded_is_a_problem_only_if_images_came_from_it(
    start, result, kind, has_pulled, phrases
):
    node = start(is_reached=False)
    if has_pulled:
        node.upstreams.note_pulled_image(APP)
    assert node.parts.report.last_probe_age() is None

    await node.observe(result, kind=kind)

    assert (node.parts.report.last_probe_age() is None) == (result in {REFUSED, BAD_CERTIFICATE})
    assert node.parts.report.failing() == ([APP.registry] if result is REFUSED else [])
    assert node.parts.report.has_outage() == (result is REFUSED and has_pulled)
    assert_reports(node, *phrases)
    node.is_declared_down = True
    assert_reports(node)


@pytest.mark.parametrize(
    ("results", "is_awaited", "phrases"),
    [
        ([TOKEN_ERROR], False, ["token service"]),
        ([TOKEN_ERROR], True, []),
        ([TOKEN_ERROR, DENIED], False, []),
        ([TOKEN_ERROR, ERROR], False, []),
        ([UNKNOWN_HOSTS], False, []),
        ([ERROR], True, []),
        ([SILENT], True, ["app is considered down"]),
        ([SILENT, SILENT], True, ["web are considered down"]),
        ([SILENT, REFUSED], True, [DOWN]),
    ],
)
async def test_without_a_proof_only_a_timeout_or_a_surveys_token_error_is_reported(
    node, results, is_awaited, phrases
):
    for result, name in zip(results, (APP, WEB), strict=False):
        await node.observe(result, name, is_awaited=is_awaited)

    assert_reports(node, *phrases)


async def test_another_nodes_blocked_probes_are_not_reported_where_probes_work(node):
    await node.observe(DENIED)
    node.probes.registry(REGISTRY).evidence.blocked(0, 0)

    assert_reports(node)


async def test_a_failure_behind_the_login_is_reported(node):
    node.containerd.login, node.containerd.login_result = LoginIdentity("own", is_own=True), MANIFEST_ERROR

    await node.attempts(2)

    assert_reports(node, "down behind its login")
