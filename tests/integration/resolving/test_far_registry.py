"""Which pulls wait for the check of a far registry."""

import pytest
import trio

from engines.outages.node import ResolvingNode
from engines.outages.registry import HOST, Fault, Registry
from fakes.lone_resolver import ROOT
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.resolving.upstreams import CHECK_INTERVAL

NEAR, FAR = 0.002, 0.08
"""Round trips to the registry, in seconds."""

LONGEST_BACK_OFF = 300
DROPS_PACKETS = Fault("connect", "dropped")
OUTAGES = [DROPS_PACKETS, Fault("connect", "refused"), Fault("HTTP", "5xx"), Fault("DNS", "refused")]


@pytest.fixture
def round_trip():
    return FAR


@pytest.fixture
def policy():
    return "fallback"


@pytest.fixture
async def node(round_trip, policy, nursery):
    """A node that has pulled one image, long enough ago that the next pull needs a check."""
    registry = Registry(0, seed=0, round_trip=round_trip)
    with registry.serving_probes():
        node = ResolvingNode(registry, logins="checked" if policy == "login" else "unseen", policy=policy)
        nursery.start_soon(node.resolver.run)
        assert await node.pull("team/held") == "registry"
        await trio.sleep(10 * CHECK_INTERVAL)
        yield node


@pytest.mark.parametrize(("round_trip", "waits"), [(NEAR, True), (FAR, False)])
async def test_a_new_image_starts_a_check_and_waits_for_it_only_if_the_registry_is_near(
    node, waits, autojump_clock
):
    before = node.registry.requests

    assert await node.ask_for_new_image("team/app") == waits
    await trio.sleep(1)
    assert node.registry.requests == before + 1


@pytest.mark.parametrize("has_recent_check", [False, True])
@pytest.mark.parametrize("seconds_between", [2, 70, 360])
async def test_only_the_first_attempt_is_redirected_to_a_registry_that_drops_packets(
    node, has_recent_check, seconds_between, autojump_clock
):
    if has_recent_check:
        await node.ask_for_new_image("team/earlier")
        await trio.sleep(1)
    node.registry.fault = DROPS_PACKETS
    are_redirected = []
    for repository in ("team/app", "team/other", "team/app"):
        await node.ask_for_new_image(repository)
        name = Reference(HOST, repository, "new", None)
        are_redirected.append(not node.parts.upstreams.is_slow_to_fail(name))
        await trio.sleep(seconds_between)

    assert are_redirected == [True, False, False]


@pytest.mark.parametrize("fault", OUTAGES, ids=str)
async def test_new_images_wait_for_checks_from_a_failed_check_until_a_successful_one(
    node, fault, autojump_clock
):
    waits = []
    for number, state in enumerate((fault, fault, None, None)):
        node.registry.fault = state
        waits.append(await node.ask_for_new_image(f"team/app{number}"))
        await trio.sleep(LONGEST_BACK_OFF)

    assert waits == [False, True, True, False]


async def test_the_retry_of_a_new_image_waits_for_its_check(node, autojump_clock):
    await node.ask_for_new_image("team/app")
    await trio.sleep(2 * CHECK_INTERVAL)

    assert await node.ask_for_new_image("team/app")


@pytest.mark.parametrize("fault", OUTAGES, ids=str)
@pytest.mark.parametrize("seconds_between", [0, 2, 5])
async def test_a_held_image_is_covered_at_the_first_attempt_after_a_new_image(
    node, fault, seconds_between, autojump_clock
):
    node.registry.fault = fault
    await node.ask_for_new_image("team/app")
    await trio.sleep(seconds_between)

    assert await node.pull("team/held") == "cluster"


async def waits_for_held_image(node, *, has_secret=True):
    await node.pull("team/held", has_secret=has_secret)
    return node.attempts[-1].decided_at > node.attempts[-1].began_at


@pytest.mark.parametrize(
    ("round_trip", "policy", "has_secret", "waits"),
    [
        (FAR, "public", True, False),
        (FAR, "login", False, False),
        (FAR, "login", True, True),
        (FAR, "fallback", True, True),
        (NEAR, "public", True, True),
    ],
)
async def test_a_private_image_waits_for_a_far_check_only_if_an_outage_would_cover_the_pull(
    node, has_secret, waits, autojump_clock
):
    assert await waits_for_held_image(node, has_secret=has_secret) == waits


@pytest.mark.parametrize("policy", ["public"])
@pytest.mark.parametrize("fault", OUTAGES, ids=str)
async def test_an_open_image_is_covered_at_the_first_attempt(node, fault, autojump_clock):
    image, host = Reference(HOST, "team/held", None, ROOT), RegistryEndpoint(f"http://{HOST}/v2")
    await node.parts.upstreams.probes.access.record_served(image, host, 1)
    node.registry.fault = fault

    assert await node.pull("team/held") == "cluster"


@pytest.mark.parametrize("policy", ["public"])
@pytest.mark.parametrize("fault", OUTAGES, ids=str)
async def test_only_the_first_private_pull_of_an_outage_skips_the_check(node, fault, autojump_clock):
    node.registry.fault = fault
    waits = []
    for _ in range(2):
        waits.append(await waits_for_held_image(node))
        await trio.sleep(CHECK_INTERVAL)

    assert waits == [False, True]
    assert [attempt.resolver for attempt in node.attempts[-2:]] == [None, None]


@pytest.mark.parametrize("policy", ["public"])
async def test_a_private_pull_sends_one_check_in_the_background(node, autojump_clock):
    before = node.registry.requests

    await node.ask_as_guest(Reference(HOST, "team/held", "v1", None))
    assert node.registry.requests == before
    await trio.sleep(1)
    assert node.registry.requests == before + 1


async def test_a_retry_at_a_slow_but_healthy_registry_starts_no_proof(node, autojump_clock):
    node.registry.latency = 2
    assert await node.pull("team/held", has_secret=False) is None
    await trio.sleep(2 * CHECK_INTERVAL)
    before = node.registry.requests

    assert await node.pull("team/held") == "registry"
    # The probe and containerd each need a challenge, a token and the manifest.
    assert (node.registry.requests - before, node.test_pulls) == (6, 0)
