"""What one node's resolver does for a pull: whose login it tests, what it waits for, and what it says."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from fakes.lone_resolver import LAYER, ROOT, STARTED_AT
from fakes.memory_peers import MemoryRouter
from spegel_gossip.admission.names import Action
from spegel_gossip.endpoint.bursts import MAX_HOLD
from spegel_gossip.interfaces.content import BlobAdded
from spegel_gossip.interfaces.declines import (
    DeclineReason,
    DeferredToRegistryError,
    ForeignManifestError,
    RegistryDownError,
)
from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.oci.reference import pinned
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.results import (
    CHECK_PATIENCE,
    NO_RESULT,
    PROBE_PATIENCE,
    Contact,
    Opinion,
    ProbeKind,
)
from spegel_gossip.resolving import grants
from spegel_gossip.resolving.candidates import Candidate
from spegel_gossip.resolving.upstreams import BRIEF_WAIT, NEAR, RATE_WINDOW, STUCK_WAIT
from unit.resolving.scripted import (
    APP,
    BAD_CERTIFICATE,
    DENIED,
    DROPPED,
    ERROR,
    FOUND,
    MANIFEST_ERROR,
    NOT_FOUND,
    REFUSED,
    REGISTRY,
    SERVER,
    SILENT,
    THROTTLED,
    TOKEN_ERROR,
    WEB,
    changed,
)

IMAGE = pinned(APP, ROOT)
OWN = LoginIdentity("own", is_own=True)
SECRET = LoginIdentity("secret", PullLogin("ada", "password"))
SILENT_TOKEN = changed(SILENT, contact=TOKEN_ERROR.contact, step=TOKEN_ERROR.step)
NOW_MS, LONG_AGO_MS = STARTED_AT * 1_000, 5
IMPORT_RANK = 5
ANNOUNCED_SOON, ANNOUNCED_LATE = 0.05, 0.95
"""Seconds until a manifest is announced: within its first few lookups, or just before the last."""


@pytest.fixture(autouse=True)
def _quick_hashes(monkeypatch):
    async def unhashed(_function, login):
        return login

    monkeypatch.setattr(grants, "run_in_thread", unhashed)


async def grant(node, login):
    node.parts.grants.earned(IMAGE, login)
    await trio.sleep(1)


@pytest.mark.parametrize(
    ("policy", "pod", "granted", "tested"),
    [
        ("fallback", None, None, {OWN}),
        ("login", SECRET, SECRET, {SECRET}),
        ("login", SECRET, OWN, set()),
        ("login", SECRET, "everyone", set()),
        ("login", NO_LOGIN, OWN, {OWN}),
        ("login", NO_LOGIN, "everyone", {OWN}),
        ("login", None, "everyone", set()),
    ],
)
async def test_a_retry_is_tested_only_with_a_login_that_is_known_to_have_worked(
    start, policy, pod, granted, tested
):
    node = start(policy=policy)
    node.containerd.login, node.containerd.login_result = OWN, MANIFEST_ERROR
    if granted == "everyone":
        node.result = FOUND
        await node.probes.access.record_served(IMAGE, SERVER, 1)
    elif granted:
        await grant(node, granted)

    assert await node.attempts(2, login=pod) == [False, bool(tested)]
    assert (set(node.containerd.tested_logins), node.containerd.tests) == (tested, 0)


async def test_a_failure_behind_the_login_gets_every_retry_a_probe_but_no_first_attempt(node):
    node.containerd.login = OWN
    assert await node.attempts(2, WEB) == [False, False]
    node.containerd.login_result = MANIFEST_ERROR
    assert await node.attempts(2) == [False, True]

    assert await node.attempts(1, WEB) == [True]
    assert await node.attempts(1, replace(APP, repository="third")) == [False]
    assert node.sent[-1].is_check


async def test_a_pull_that_the_cluster_has_resolved_earns_no_grant(start):
    node = start(policy="login")
    node.is_declared_down = True
    await node.probes.access.record_served(IMAGE, SERVER, 1)
    assert await node.attempts(1, login=SECRET) == [True]

    await node.resolver.record_download(IMAGE, ROOT, SECRET)
    await node.resolver.on_content(BlobAdded(ROOT, size=1))

    assert not await node.parts.grants.has_grant(IMAGE, SECRET)


@pytest.mark.parametrize(
    ("options", "is_checked"),
    [({"policy": "login"}, True), ({"policy": "login", "filters": ["app"]}, False), ({}, False)],
)
async def test_only_a_mirrored_image_under_the_policy_login_needs_a_login(start, options, is_checked):
    resolver = start(**options).resolver

    assert resolver.checks_login(APP) == is_checked


@pytest.mark.parametrize(
    ("before", "result", "case", "limit"),
    [
        (DENIED, SILENT, "held", CHECK_PATIENCE),
        (DENIED, DROPPED, "new", BRIEF_WAIT),
        (DENIED, SILENT, "new", 0),
        (DENIED, changed(SILENT, contact=Contact.NONE), "new", CHECK_PATIENCE),  # behind a proxy
        (BAD_CERTIFICATE, SILENT, "new", CHECK_PATIENCE),
        (ERROR, SILENT_TOKEN, "held", CHECK_PATIENCE),
        (REFUSED, SILENT_TOKEN, "new", BRIEF_WAIT),
        (DENIED, SILENT_TOKEN, "retry", PROBE_PATIENCE),
        (ERROR, SILENT_TOKEN, "import", CHECK_PATIENCE),
        (SILENT, SILENT, "import", PROBE_PATIENCE),
        (DROPPED, DROPPED, "air gap", STUCK_WAIT),
        (REFUSED, DROPPED, "air gap", DROPPED.step_seconds),
        (ERROR, FOUND, "held", RATE_WINDOW),
        (ERROR, FOUND, "import", 0),
        (ERROR, DENIED, "held", 0),
    ],
)
async def test_a_pull_waits_only_for_a_result_that_it_can_use(start, before, result, case, limit):
    node = start(is_reached=case != "air gap")
    if case in {"import", "air gap"}:
        await node.import_image(APP)
    elif case != "new":
        await node.attempts(int(case == "retry"))
    await node.observe(before)
    node.result, began_at = result, trio.current_time()

    await node.is_resolved_by_cluster(APP)

    assert trio.current_time() - began_at == pytest.approx(limit, abs=0.1)  # on the virtual clock


@pytest.mark.parametrize(
    ("result", "second"),
    [
        (changed(DENIED, round_trip=NEAR), [ProbeKind.CONNECT]),
        (changed(DENIED, round_trip=2 * NEAR), []),
        (BAD_CERTIFICATE, [ProbeKind.PING]),
    ],
)
async def test_a_passed_check_serves_the_next_pull_which_only_connects_to_a_near_registry(
    node, result, second
):
    node.result = result
    for name in (APP, WEB):
        node.hold(name)
        await node.is_resolved_by_cluster(name)

    assert node.sent == [ProbeKind.PING, *second]


@pytest.mark.parametrize(
    ("result", "could_connect", "is_blocked"),
    [(REFUSED, False, True), (REFUSED, True, False), (ERROR, False, False)],
)
async def test_a_pull_shows_blocked_probes_only_if_they_could_not_connect_then_or_now(
    node, result, could_connect, is_blocked
):
    await node.observe(result)

    node.upstreams.pull_succeeded(APP, resolved_at_ms=node.catalog.cluster_ms(), could_connect=could_connect)

    assert bool(await node.probes.contacts.blocked_at_ms(REGISTRY)) == is_blocked


@pytest.mark.parametrize("result", [DENIED, BAD_CERTIFICATE, changed(ERROR, contact=DENIED.contact)])
async def test_only_an_answer_shows_that_a_registry_is_up(node, result):
    node.result = result

    assert await node.upstreams.is_up(APP) == (result is DENIED)


async def test_a_declared_outage_ends_all_probes(node):
    node.is_declared_down = True
    node.probes.registry(REGISTRY).evidence.blocked(0, 0)

    assert (await node.upstreams.is_up(APP), await node.upstreams.probe(APP)) == (False, NO_RESULT)
    assert (await node.attempts(1), node.sent) == ([True], [])


@pytest.mark.parametrize(
    ("policy", "candidate", "before", "result", "is_covered"),
    [
        ("fallback", Candidate(ROOT), FOUND, TOKEN_ERROR, True),
        ("fallback", Candidate(ROOT), FOUND, THROTTLED, True),
        ("fallback", Candidate(ROOT), FOUND, NOT_FOUND, False),
        ("fallback", Candidate(ROOT), DENIED, ERROR, False),
        ("fallback", Candidate(ROOT, rank=IMPORT_RANK), FOUND, ERROR, False),
        ("fallback", Candidate(ROOT), FOUND, REFUSED, False),  # containerd gets through
        ("cluster", Candidate(ROOT), FOUND, ERROR, False),
    ],
)
async def test_a_client_that_never_retries_gets_only_a_public_image_in_an_outage(
    start, policy, candidate, before, result, is_covered
):
    node = start(policy=policy)
    await node.observe(before)
    node.result, load = result, partial(node.manifests.get, may_lease=False)
    if result is REFUSED:
        node.containerd.opinions = [Opinion.GOT_FURTHER]

    served = await node.resolver.cover_only_attempt(APP, candidate, load, result, trio.current_time())

    assert (served is not None) == is_covered
    assert result.outcome.is_failure or len(node.sent) == 1


@pytest.mark.parametrize(
    ("options", "result", "name", "message"),
    [
        ({}, REFUSED, WEB, "^Registry outage: .* no node has this image"),
        ({}, BAD_CERTIFICATE, APP, "^Registry error: scripted$"),
        ({"policy": "login"}, REFUSED, APP, "^Registry error: scripted, and .*login"),
        ({"is_reached": False}, REFUSED, APP, "^No probe has ever reached .* outage start"),
        ({"is_reached": False}, REFUSED, IMAGE, "^No probe has ever reached .* outage start"),
        ({"is_reached": False}, REFUSED, pinned(APP, LAYER), "^No probe .* no node has this image"),
    ],
)
async def test_the_pods_error_says_why_the_cluster_has_not_stepped_in(start, options, result, name, message):
    node = start(**options)
    node.hold(APP)
    node.result = result

    with pytest.raises(RegistryDownError, match=message):
        await node.resolver.resolve(name, node.manifests, may_hang=False)


@pytest.mark.parametrize(
    ("options", "is_complete", "reason"),
    [
        ({"policy": "registry"}, True, DeclineReason.ONLY_THE_REGISTRY),
        ({}, True, DeclineReason.REGISTRY_DECIDES),
        ({"tag_policies": [".=never"]}, True, DeclineReason.TAG_NEVER),
        ({"tag_policies": [".=fresh:1m"]}, True, DeclineReason.TAG_TOO_OLD),
        ({"policy": "cluster"}, False, DeclineReason.TAG_INCOMPLETE),
    ],
)
async def test_a_pull_and_explain_give_the_same_reason_for_a_decline(start, options, is_complete, reason):
    node = start(**options)
    node.hold(APP)
    node.catalog.router = MemoryRouter()
    if is_complete:
        node.catalog.router.add_tag(APP.tag_name, ROOT, observed_at=0)

    preview = await node.resolver.preview(APP)
    with pytest.raises(DeferredToRegistryError) as declined:
        await node.resolver.resolve(APP, node.manifests, may_hang=False)

    assert (preview.candidate.digest, declined.value.reason) == (ROOT, reason)
    assert preview.decision.why == str(declined.value)


async def test_explain_predicts_cover_once_a_login_has_a_grant_and_until_a_pull_is_refused(start):
    node = start(policy="login")
    node.hold(APP)
    await node.attempts(1)
    node.is_declared_down = True

    async def predicted(name=APP):
        preview = await node.resolver.preview(name)
        return preview.decision.action, preview.was_refused

    assert await predicted() == await predicted(WEB) == (Action.REPORT_OUTAGE, False)
    await grant(node, SECRET)
    assert await predicted() == (Action.SERVE_OUTAGE, False)
    await node.attempts(1)
    assert await predicted() == (Action.REPORT_OUTAGE, True)


@pytest.mark.parametrize(("served", "at_ms"), [(None, NOW_MS), (Candidate(ROOT, LONG_AGO_MS), LONG_AGO_MS)])
async def test_another_programs_pull_is_confirmed_with_the_time_of_its_source(node, served, at_ms):
    node.hold(APP)

    await node.resolver.record_other_pull(APP, served)
    await node.finish_pull(APP)

    assert node.catalog.current(APP, ROOT) == (ROOT, at_ms)


async def test_only_the_policy_cluster_serves_a_manifest_under_any_name(start):
    lenient, strict = start(policy="cluster"), start()

    await lenient.fetch_manifest(WEB)
    lenient.parts.requested.admit(IMAGE, ROOT, is_head=True)
    assert await lenient.is_resolved_by_cluster(IMAGE)
    with pytest.raises(ForeignManifestError):
        await strict.fetch_manifest(WEB)


@pytest.mark.parametrize(
    ("is_known_elsewhere", "announced_after", "is_allowed"),
    [(False, ANNOUNCED_LATE, True), (True, ANNOUNCED_SOON, True), (True, ANNOUNCED_LATE, False)],
)
async def test_a_manifest_of_another_repository_gets_less_time_for_a_late_announcement(
    node, nursery, is_known_elsewhere, announced_after, is_allowed
):
    async def announce():
        await trio.sleep(announced_after)
        node.hold(APP)

    if is_known_elsewhere:
        node.hold(WEB)
    nursery.start_soon(announce)

    assert await node.parts.catalog.scope.allows_with_retries(APP, ROOT) == is_allowed


@pytest.mark.parametrize("is_head", [True, False])
async def test_a_blob_request_cannot_resolve_a_name_in_the_registrys_place(node, is_head):
    await node.attempts(0 if is_head else 1, IMAGE)

    with pytest.raises(DeferredToRegistryError):
        node.parts.requested.admit(IMAGE, ROOT, is_head=is_head)


@pytest.mark.parametrize(
    ("options", "probes"), [({}, 1), ({"policy": "registry"}, 0), ({"filters": ["app"]}, 0)]
)
async def test_a_blob_is_probed_only_under_a_requested_name_that_allows_probes(start, options, probes):
    node = start(**options)
    blobs = node.parts.requested
    blobs.admit(pinned(APP, LAYER), LAYER, is_head=False)

    for digest in (LAYER, ROOT):
        await blobs.probe(digest, ProbeKind.BLOB)

    assert not await blobs.is_served_upstream(ROOT)
    assert len(node.sent) == probes


@pytest.mark.parametrize("may_hang", [False, True])
async def test_the_wait_in_a_burst_counts_only_if_the_runtime_has_a_timeout(node, may_hang):
    node.hold(APP)
    node.result = SILENT

    assert await node.is_resolved_by_cluster(APP, may_hang=may_hang, waited=MAX_HOLD) == may_hang


@pytest.mark.parametrize(("waited", "is_retry"), [(0.0, True), (MAX_HOLD, False)])
async def test_a_pull_that_arrived_beside_another_is_not_its_retry(node, waited, is_retry):
    node.hold(APP)
    await node.observe(FOUND)
    node.result = THROTTLED
    assert not await node.is_resolved_by_cluster(APP)

    await trio.sleep(MAX_HOLD)

    assert await node.is_resolved_by_cluster(APP, waited=waited) == is_retry


async def test_a_preview_names_no_image_that_it_has_not_judged(start, monkeypatch):
    """`explain` would promise cover for a private image that was published during the preview."""
    node = start(policy="public")
    find = node.catalog.find

    async def find_and_publish(_catalog, name):
        found = await find(name)
        node.hold(name)
        return found

    monkeypatch.setattr(type(node.catalog), "find", find_and_publish)

    assert (await node.resolver.preview(APP)).candidate is None
    assert (await node.resolver.preview(APP)).situation.is_entitled is False
