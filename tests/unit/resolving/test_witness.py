"""What a witness tells a peer and sends to the registry, and what its word does to that peer's pull."""

from dataclasses import replace

import pytest
import trio

from fakes.forecasts import cover_gap
from fakes.lone_resolver import LAYER, ROOT
from spegel_gossip.interfaces.declines import DeclineReason
from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import Contact, ProbeKind
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.outages.evidence import TEST_INTERVAL
from spegel_gossip.resolving.outages.witness import Witness
from spegel_gossip.resolving.outages.witnesses import WITNESS_TIMEOUT, host_id
from spegel_gossip.resolving.upstreams import STUCK_WAIT
from unit.resolving.scripted import (
    APP,
    BAD_CERTIFICATE,
    CACHE,
    DENIED,
    DROPPED,
    ERROR,
    FOUND,
    MANIFEST_ERROR,
    NOT_FOUND,
    REFUSED,
    SERVER,
    SILENT,
    THROTTLED,
    WEB,
    behind,
    changed,
)

SAME, MOVED = changed(FOUND, digest=ROOT), changed(FOUND, digest=LAYER)
UNVERIFIED = changed(BAD_CERTIFICATE, contact=Contact.COMPLETED, has_unknown_issuer=True)
LOGIN = LoginIdentity("secret", PullLogin("team", "secret"))


def witness_on(node, *, policy="public", filters=()):
    """Return a function that asks the node, as a peer that lists `hosts` does."""
    node.hold(APP)
    config = RegistryConfig(resolve_policies=ResolvePolicies.parse([f".*={policy}"]))
    witness = Witness(node.catalog, node.upstreams, filters=ContentFilter.make(filters), config=config)

    async def ask(name=APP, hosts=(SERVER,)):
        return await witness.testify(name, ROOT, [host_id(host, name) for host in hosts])

    return ask


@pytest.mark.parametrize(
    ("result", "responses"),
    [
        (SAME, [ROOT]),
        (MOVED, [LAYER]),
        (DENIED, [None]),
        (NOT_FOUND, [None]),
        (changed(UNVERIFIED, unverified_digest=LAYER), [LAYER]),
        (changed(UNVERIFIED, has_bad_certificate=False), [None]),
        (changed(DENIED, is_block_page=True), []),
        *((failure, []) for failure in (THROTTLED, MANIFEST_ERROR, ERROR, REFUSED, DROPPED, SILENT)),
    ],
)
async def test_a_witness_reports_only_what_the_registry_says_about_the_name(node, result, responses):
    node.result = result

    assert await witness_on(node)() == responses


@pytest.mark.parametrize("obstacle", ["pause", "declaration", "policy", "filter", "hosts", "not held"])
async def test_a_peer_cannot_cause_a_request_that_the_node_would_not_send(node, obstacle):
    node.is_paused, node.is_declared_down = obstacle == "pause", obstacle == "declaration"
    ask = witness_on(
        node,
        policy="registry" if obstacle == "policy" else "public",
        filters=["app"] * (obstacle == "filter"),
    )

    responses = await ask(WEB if obstacle == "not held" else APP, [CACHE if obstacle == "hosts" else SERVER])

    assert (responses, node.sent) == (None, [])


@pytest.mark.parametrize(
    ("at_cache", "hosts", "responses"),
    [(MOVED, [SERVER], []), (MOVED, [CACHE, SERVER], [LAYER]), (NOT_FOUND, [CACHE, SERVER], [])],
    ids=["its own cache", "a common cache", "a cache without its registry"],
)
async def test_only_a_cache_that_both_nodes_use_has_a_say(node, at_cache, hosts, responses):
    async def probe(_name, _kind, *, repeats, **_):
        return behind(at_cache) if repeats.endpoint == CACHE else REFUSED

    node.endpoints, node.probes.raw_probe = [CACHE, SERVER], probe

    assert await witness_on(node)(hosts=hosts) == responses


@pytest.mark.parametrize("failure", [REFUSED, ERROR, DROPPED, SILENT])
async def test_a_herd_in_a_real_outage_costs_a_witness_one_check(node, failure):
    node.result, ask = failure, witness_on(node)

    async with trio.open_nursery() as nursery:
        for number in range(300):
            node.hold(name := replace(APP, repository=f"app{number % 30}"))
            nursery.start_soon(ask, name)
            await trio.sleep(0.01)

    assert node.sent == [ProbeKind.PING]


@pytest.mark.parametrize("failure", [MANIFEST_ERROR, THROTTLED])
async def test_a_failed_name_is_probed_again_only_after_a_while_and_hides_no_other_name(node, failure):
    node.result, node.by_name, ask = failure, {WEB: MOVED}, witness_on(node)
    node.hold(WEB)

    for _ in range(3):
        await ask()
        await trio.sleep(1.1)

    assert await ask(WEB) == [LAYER]
    assert node.sent == [ProbeKind.PING, ProbeKind.RESOLVE, ProbeKind.RESOLVE]


async def test_after_dropped_packets_a_witness_holds_up_a_pull_only_briefly(node):
    node.result, ask = DROPPED, witness_on(node)
    await ask()
    await trio.sleep(TEST_INTERVAL)

    with trio.fail_after(STUCK_WAIT + 0.1):  # on the virtual clock
        assert await ask() == []


@pytest.mark.parametrize("result", [SAME, MOVED, DENIED])
async def test_what_a_witness_has_seen_still_holds_in_a_later_outage(start, result):
    node = start(policy="public")
    ask = witness_on(node)
    await node.observe(SAME)
    node.result = result
    await ask()
    await trio.sleep(1)

    node.result = REFUSED

    assert (await node.resolver.preview(APP)).candidate.digest == ROOT
    assert await node.attempts(2) == [result is SAME] * 2
    assert await node.is_resolved_by_cluster(pinned(APP, ROOT)) == (result is not DENIED)


async def test_a_tag_that_a_witness_has_seen_move_is_forecast_to_have_no_cover(start):
    node = start(policy="fallback")
    node.hold(APP)
    await node.finish_pull(APP)
    await trio.sleep(1)
    assert await cover_gap(node.parts, APP, ROOT) == "covered"
    node.result = MOVED

    await witness_on(node)()
    await trio.sleep(1)

    assert await cover_gap(node.parts, APP, ROOT) == "contradicted"


@pytest.mark.parametrize("policy", ["public", "fallback"])
async def test_a_witness_ends_a_tags_cover_until_its_next_pull_and_opens_nothing(start, policy):
    node = start(policy=policy)
    ask = witness_on(node)
    await node.observe(SAME)
    node.result = MOVED
    await ask()
    await trio.sleep(1)
    node.is_declared_down = True

    assert not await node.is_resolved_by_cluster(APP)
    assert (await node.resolver.preview(APP)).decision.reason is DeclineReason.CONTRADICTED
    assert not await node.probes.access.is_public_image(pinned(APP, LAYER))

    node.is_declared_down = False
    await node.is_resolved_by_cluster(APP)
    await node.fetch_manifest(APP)
    await node.finish_pull(APP)
    node.is_declared_down = True
    assert await node.is_resolved_by_cluster(APP)


async def test_a_slow_pull_of_the_image_that_a_witness_has_seen_has_cover(node):
    node.catalog.confirm(APP, LAYER, 1)
    node.catalog.contradict(APP, ROOT, await node.catalog.find(APP))

    node.catalog.confirm(APP, ROOT, 2)
    node.is_declared_down = True

    assert await node.is_resolved_by_cluster(APP)


@pytest.mark.parametrize(
    ("policy", "has_grant", "testimony", "is_covered"),
    [
        ("public", False, [], True),
        ("public", False, [ROOT], True),
        ("public", False, [ROOT, LAYER, ROOT], False),
        ("public", False, [ROOT, None], False),
        ("login", False, [None], False),
        ("login", True, [None], True),
        ("login", True, [LAYER], False),
        ("fallback", False, [None], True),
        ("fallback", False, [LAYER], False),
    ],
)
@pytest.mark.parametrize("failure", [REFUSED, DROPPED, THROTTLED], ids=["refused", "dropped", "429"])
async def test_one_witness_can_forbid_cover(start, failure, policy, has_grant, testimony, is_covered):
    node = start(policy=policy)
    await node.observe(SAME)
    if has_grant:
        node.parts.grants.earned(pinned(APP, ROOT), LOGIN)
    node.result, node.testimony = failure, testimony

    served = await node.attempts(2, login=LOGIN if policy == "login" else None)

    assert served[-1] == is_covered
    if not is_covered:
        assert not any(served)
        assert (await node.resolver.preview(APP)).decision.reason is DeclineReason.CONTRADICTED


@pytest.mark.parametrize("result", [DENIED, REFUSED], ids=["up", "down"])
async def test_a_witness_cannot_grant_cover_and_hears_of_no_private_image(start, result):
    node = start(policy="public")
    node.result, node.testimony = result, [ROOT]

    assert (await node.attempts(2), node.questions) == ([False, False], 0)


async def test_a_declared_outage_needs_no_witness(node):
    node.is_declared_down, node.testimony = True, [LAYER]

    assert (await node.attempts(1), node.questions) == ([True], 0)


async def test_a_slow_witness_is_heard_although_the_proof_takes_nearly_all_the_time(node):
    node.result, node.testimony, node.witness_seconds = SILENT, [LAYER], WITNESS_TIMEOUT

    assert await node.attempts(3, may_hang=True) == [False] * 3
