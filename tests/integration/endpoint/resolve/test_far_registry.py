"""Which pulls wait for the check of a far registry."""

import pytest
import trio

from engines.outages.node import ResolvingNode
from engines.outages.registry import HOST, Fault, Registry
from spegel_gossip.endpoint.resolve.upstreams import CHECK_INTERVAL
from spegel_gossip.oci.reference import Reference

NEAR, FAR = 0.002, 0.08
"""Round trips to the registry, in seconds."""

LONGEST_BACK_OFF = 300
DROPS_PACKETS = Fault("connect", "dropped")
OUTAGES = [DROPS_PACKETS, Fault("connect", "refused"), Fault("HTTP", "5xx"), Fault("DNS", "refused")]


@pytest.fixture
def round_trip():
    return FAR


@pytest.fixture
async def node(round_trip, nursery):
    """A node that has pulled one image, long enough ago that the next pull needs a check."""
    registry = Registry(0, seed=0, round_trip=round_trip)
    with registry.serving_probes():
        node = ResolvingNode(registry)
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
        are_redirected.append(not node.resolver.upstreams.is_slow_to_fail(name))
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
