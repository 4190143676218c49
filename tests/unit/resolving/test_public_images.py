"""Which responses make an image public, which make it private again, and what each policy then covers."""

from dataclasses import replace

import pytest
import trio

from fakes.forecasts import cover_gap, make_forecaster
from fakes.lone_resolver import LAYER, ROOT
from spegel_gossip.diagnostics.cover import HeldImage
from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.ledger.attempts import MAX_UNCHANGED_PULL_MS
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import Contact, GuestAnswer, ProbeOutcome
from spegel_gossip.resolving import prediction
from spegel_gossip.resolving.decision import decide
from spegel_gossip.resolving.outages.survey import TEST_PULL_MISSES
from spegel_gossip.resolving.outages.survey_queue import MISS_PAUSE
from unit.resolving.scripted import (
    APP,
    BAD_CERTIFICATE,
    CACHE,
    DENIED,
    DROPPED,
    ERROR,
    FOUND,
    NOT_FOUND,
    REFUSED,
    SERVER,
    THROTTLED,
    TOKEN_ERROR,
    WEB,
    behind,
    changed,
)

IMAGE = pinned(APP, ROOT)
WITH_HEADER = replace(SERVER, headers=(("x-api-key", "secret"),))
WITH_CERTIFICATE = replace(SERVER, client_files=(("client.crt", ""),))
WITH_REWRITE = replace(SERVER, rewrites=(("^", "mirror/"),))
UNVERIFIED_REFUSAL = changed(
    BAD_CERTIFICATE, contact=Contact.COMPLETED, has_bad_certificate=False, has_unknown_issuer=True
)
BLOCK_PAGE = changed(ERROR, outcome=ProbeOutcome.DENIED, status=403, is_block_page=True)


async def makes_public(node, result, endpoints=(SERVER,)):
    node.result, node.endpoints = result, list(endpoints)
    node.survey(asks_for_image=True)
    await trio.sleep(1 + result.step_seconds)
    return await node.probes.access.is_public_image(IMAGE)


@pytest.mark.parametrize(
    ("result", "endpoints", "is_public"),
    [
        (FOUND, [SERVER], True),
        (changed(FOUND, digest=ROOT), [SERVER], True),
        (changed(FOUND, digest=LAYER), [SERVER], False),
        (DENIED, [SERVER], False),
        (NOT_FOUND, [SERVER], False),
        (THROTTLED, [SERVER], False),
        (changed(FOUND, endpoint=WITH_HEADER), [WITH_HEADER], False),
        (changed(FOUND, endpoint=WITH_CERTIFICATE), [WITH_CERTIFICATE], False),
        (changed(FOUND, endpoint=WITH_REWRITE), [WITH_REWRITE], True),
        (behind(FOUND), [CACHE], True),
        (behind(FOUND, REFUSED), [CACHE, SERVER], True),
        (behind(FOUND, DENIED), [CACHE, SERVER], False),
        (behind(DENIED, FOUND), [CACHE, SERVER], True),
    ],
)
async def test_only_a_host_that_serves_a_guest_makes_an_image_public(node, result, endpoints, is_public):
    assert await makes_public(node, result, endpoints) == is_public


async def test_what_a_cache_serves_is_public_only_on_the_nodes_that_use_it(start):
    node, peer = start(), start()
    peer.facts.elsewhere = node.facts
    assert await makes_public(node, behind(FOUND), [CACHE])

    for peer.endpoints, is_public in (([CACHE, SERVER], True), ([SERVER], False)):
        assert await peer.probes.access.is_public_image(IMAGE) == is_public


async def test_a_cache_that_resolves_no_tags_makes_nothing_public(node):
    only_for_digests = replace(CACHE, can_resolve_tags=False)
    await node.probes.access.record_served(IMAGE, only_for_digests, 1)
    assert not await makes_public(node, behind(FOUND, REFUSED), [only_for_digests, SERVER])

    node.result = behind(FOUND, FOUND)
    await trio.sleep(2 * MISS_PAUSE)

    assert await node.probes.access.is_public_image(IMAGE)


async def test_a_caches_404_is_no_refusal_while_its_registry_is_down(node):
    assert not await makes_public(node, behind(NOT_FOUND, REFUSED), [CACHE, SERVER])

    node.result = behind(FOUND)
    await trio.sleep(2 * MISS_PAUSE)

    assert await node.probes.access.is_public_image(IMAGE)


@pytest.mark.parametrize(
    ("results", "is_public_repository", "is_public_image"),
    [
        ([THROTTLED], False, False),
        ([FOUND, ERROR], True, True),
        ([FOUND, BLOCK_PAGE], True, True),
        ([FOUND, DENIED], False, False),
        ([FOUND, DENIED, changed(FOUND, digest=LAYER)], True, True),
        ([DENIED, NOT_FOUND, FOUND], True, True),
    ],
)
async def test_the_latest_answer_decides_whatever_its_clock_says(
    node, results, is_public_repository, is_public_image
):
    access = node.probes.access
    for number, result in enumerate(results):
        ever_earlier_ms = 100 - number
        await access.record(IMAGE, result, ever_earlier_ms)

    assert (await access.is_public_repository(APP), await access.is_public_image(IMAGE)) == (
        is_public_repository,
        is_public_image,
    )


@pytest.mark.parametrize("outcome", [ProbeOutcome.FOUND, ProbeOutcome.DENIED, ProbeOutcome.INCONCLUSIVE])
@pytest.mark.parametrize("result", [BAD_CERTIFICATE, BLOCK_PAGE, REFUSED, DROPPED, TOKEN_ERROR])
async def test_containerd_asks_where_a_probe_has_never_got_through(start, result, outcome):
    node = start(is_reached=False)
    node.containerd.guest_outcome = outcome

    assert await makes_public(node, result) == (outcome is ProbeOutcome.FOUND)
    assert node.containerd.asked_as_guest == [IMAGE]


async def test_a_registry_that_returns_between_the_probe_and_the_test_pull_can_have_an_outage(start):
    node = start(policy="public", is_reached=False)

    async def find_it_back(*_):
        node.result = FOUND
        return GuestAnswer(ProbeOutcome.FOUND)

    node.containerd.ask_as_guest = find_it_back
    assert await makes_public(node, REFUSED)

    node.result = REFUSED

    assert await node.attempts(1) == [True]


async def test_the_cluster_waits_for_each_request_of_a_refused_test_pull(start):
    node = start(is_reached=False)
    node.result, node.containerd.guest_outcome = REFUSED, ProbeOutcome.DENIED
    for name in (APP, WEB):
        node.survey(name, asks_for_image=True)

    for pause, test_pulls in ((TEST_PULL_MISSES * MISS_PAUSE - 1, 1), (2, 2)):
        await trio.sleep(pause)
        assert len(node.containerd.asked_as_guest) == test_pulls


@pytest.mark.parametrize("result", [DENIED, NOT_FOUND, THROTTLED, REFUSED, ERROR, UNVERIFIED_REFUSAL])
async def test_neither_an_answer_nor_an_outage_costs_a_test_pull(node, result):
    await makes_public(node, result)

    assert node.containerd.asked_as_guest == []


@pytest.mark.parametrize(
    ("policy", "survey", "is_covered"),
    [
        ("public", FOUND, True),
        ("public", DENIED, False),
        ("login", DENIED, False),
        ("fallback", DENIED, True),
    ],
)
@pytest.mark.parametrize("is_declared", [False, True])
async def test_a_pod_without_a_secret_gets_a_private_image_only_under_fallback(
    start, policy, survey, is_covered, is_declared
):
    node = start(policy=policy)
    await makes_public(node, survey)

    node.result, node.is_declared_down = REFUSED, is_declared

    assert await node.attempts(3) == [is_covered] * 3


@pytest.mark.parametrize("policy", ["public", "login"])
@pytest.mark.parametrize("now", [FOUND, DENIED, NOT_FOUND, REFUSED, BLOCK_PAGE, ERROR])
@pytest.mark.parametrize("earlier", [None, FOUND])
async def test_no_response_of_the_registry_shares_an_import(start, policy, earlier, now):
    node = start(policy=policy, is_reached=False)
    await node.import_image(APP)
    if earlier:  # Even the same image is public under another tag.
        await node.observe(changed(earlier, digest=ROOT), replace(APP, tag="other"))
    node.result = now
    assert node.resolver.unshared_imports() == {APP: False}

    assert await node.attempts(2, is_pulled=False) == [False, False]
    assert node.resolver.unshared_imports() == {APP: True}
    node.is_declared_down = True
    assert not await node.is_resolved_by_cluster(APP)


@pytest.mark.parametrize(
    ("name", "policy", "is_shared"),
    [
        ("cluster.invalid/app:latest", "public", True),
        ("a.b.invalid/team/app:v1", "login", True),
        ("cluster.invalid/app:v1", "fallback", True),
        ("cluster.invalid/app:v1", "registry", False),
        ("spare.invalid/app:v1", "public", False),
        ("localhost/app:v1", "public", False),
        ("cluster.invalid.example/app:v1", "public", False),
        ("registry.test/x.invalid/app:v1", "public", False),
    ],
)
async def test_an_import_with_a_reserved_name_is_shared_without_a_probe(start, name, policy, is_shared):
    node, name = start(policy=policy), Reference.parse(name)
    await node.import_image(name)

    assert await node.is_resolved_by_cluster(name) == is_shared
    if is_shared:
        assert await node.is_resolved_by_cluster(pinned(name, ROOT))
        assert (node.sent, node.questions, node.resolver.unshared_imports()) == ([], 0, {})


async def test_a_reserved_name_opens_no_image_that_was_pulled(start):
    node, mapped = start(policy="public"), Reference.parse("mapped.invalid/app:v1")
    node.hold(APP)
    assert not await node.is_resolved_by_cluster(pinned(mapped, ROOT))

    assert await node.attempts(2, mapped) == [False, False]


async def test_a_public_image_keeps_its_cover_if_a_node_has_also_imported_it(start):
    node = start(policy="public")
    await node.import_image(APP)
    node.catalog.publish_estimate(APP, ROOT, 1)
    await node.observe(changed(FOUND, digest=ROOT))
    node.result = REFUSED

    assert await node.is_resolved_by_cluster(APP)
    assert await node.is_resolved_by_cluster(pinned(APP, ROOT))


ROTATED, WRONG = (LoginIdentity(one, PullLogin("team", one)) for one in ("rotated", "wrong"))


@pytest.fixture
async def holder(start):
    """A node under `login` that has a private image from before the mirror's start."""
    node = start(policy="login")
    node.containerd.working_logins = {ROTATED}
    node.hold(APP)
    await node.finish_pull(APP)
    await trio.sleep(1)
    return node


@pytest.mark.parametrize("login", [ROTATED, WRONG], ids=["rotated", "beside another pod's pull"])
async def test_a_pull_that_downloads_nothing_earns_a_grant_if_the_registry_accepts_its_login(holder, login):
    assert await cover_gap(holder.parts, APP, ROOT) == "no-login"

    for _ in range(2):
        await holder.is_resolved_by_cluster(APP, login=login)
        await holder.finish_pull(APP)
        await trio.sleep(1)

    is_granted = login == ROTATED
    assert await holder.parts.grants.has_grant(IMAGE, login) == is_granted
    assert await cover_gap(holder.parts, APP, ROOT) == ("known-logins" if is_granted else "no-login")
    assert holder.containerd.repeated_logins == [login] * (1 if is_granted else 2)


async def test_a_failed_pull_is_not_repeated(holder):
    await holder.is_resolved_by_cluster(APP, login=WRONG)
    await trio.sleep(MAX_UNCHANGED_PULL_MS / 1000 + 1)

    assert holder.containerd.repeated_logins == []


async def test_a_pull_of_an_image_that_pods_could_not_see_is_not_repeated(start):
    node = start(policy="login")
    node.hold(APP)

    await node.is_resolved_by_cluster(APP, login=ROTATED)
    await node.finish_pull(APP)
    await trio.sleep(1)

    assert node.containerd.repeated_logins == []


async def test_a_forecast_is_made_again_only_when_a_fact_about_its_image_changes(holder, monkeypatch):
    forecaster, decisions = make_forecaster(holder.parts), []
    monkeypatch.setattr(prediction, "decide", lambda one: decisions.append(one) or decide(one))

    async def gap():
        (found,) = await forecaster.forecast([HeldImage(APP, ROOT)])
        return found.gap.value

    assert [await gap(), await gap()] == ["no-login"] * 2
    assert len(decisions) == 1
    await holder.observe(changed(FOUND, digest=ROOT))
    assert await gap() == "covered"


@pytest.mark.parametrize(("is_reached", "gap"), [(True, "covered"), (False, "import")])
async def test_the_policy_fallback_is_forecast_to_cover_an_import_except_in_an_air_gap(
    start, is_reached, gap
):
    node = start(policy="fallback", is_reached=is_reached)
    await node.import_image(APP)

    assert await cover_gap(node.parts, APP, ROOT) == gap
