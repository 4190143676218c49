"""The metric for lost cover, and what counting costs."""

from contextlib import ExitStack

import pytest
import trio
from msgspec.structs import replace

from fakes.reporting_members import ReportingMembers, held_image
from spegel_gossip.diagnostics.cluster.cover_count import FIRST_COUNT_DELAY, MIN_COUNT_INTERVAL, CoverCount
from spegel_gossip.diagnostics.status.metrics import FindingsCollector
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.oci.resolve_policy import ResolvePolicies

POLICIES = ResolvePolicies.parse(["app-[12]$=login"])


@pytest.fixture
async def cluster(virtual_time):
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            members = ReportingMembers(nursery, stack)
            await members.add("n1")
            count = CoverCount(members.view(), POLICIES.policy_of)
            nursery.start_soon(count.run)
            members.collector = FindingsCollector(list, uncovered=count.read)
            yield members
            nursery.cancel_scope.cancel()


def scrape(cluster):
    (family,) = (one for one in cluster.collector.collect() if one.name == "spegel_gossip_uncovered_images")
    return {(one.labels["reason"], one.labels["policy"]): one.value for one in family.samples}


async def scrape_for(cluster, seconds):
    for _ in range(int(seconds / 10)):
        scrape(cluster)
        await trio.sleep(10)
    return scrape(cluster)


async def test_each_image_in_use_without_cover_counts_once_by_reason_and_policy(cluster):
    gaps = {1: "no-login", 2: "no-login", 3: "private", 4: "covered"}
    images = [replace(held_image(number), gap=gap) for number, gap in gaps.items()]
    idle = replace(held_image(5), gap="private", is_in_use=False)
    cluster.members[0].images = encode([*images[:2], idle])
    other = await cluster.add("n2", images=encode(images))

    found = await scrape_for(cluster, FIRST_COUNT_DELAY + 30)
    cluster.members[0].images = other.images = encode([images[3]])

    assert found == {("no-login", "login"): 2, ("private", "public"): 1}
    assert await scrape_for(cluster, MIN_COUNT_INTERVAL + 30) == dict.fromkeys(found, 0)


async def test_members_are_asked_only_while_prometheus_scrapes_and_then_rarely(cluster):
    other = await cluster.add("n2")
    await trio.sleep(2 * MIN_COUNT_INTERVAL)
    assert other.requests == 0

    await scrape_for(cluster, 1.5 * MIN_COUNT_INTERVAL)

    assert other.requests == 2


async def test_a_node_that_is_no_longer_the_first_stops_counting(cluster):
    assert await scrape_for(cluster, FIRST_COUNT_DELAY + 30)
    first = await cluster.add("n0")

    assert (await scrape_for(cluster, 2 * MIN_COUNT_INTERVAL), first.requests) == ({}, 0)


async def test_a_count_that_lacks_a_member_is_repeated_before_the_alert_fires(cluster, monkeypatch):
    monkeypatch.setattr("spegel_gossip.diagnostics.cluster.cover_count.INTERVAL_PER_MEMBER", 3600)
    cluster.members[0].images = encode([held_image(1, is_complete=False)])
    other = await cluster.add("n2", images=b"garbled")
    assert any((await scrape_for(cluster, FIRST_COUNT_DELAY + 30)).values())

    other.images = encode([held_image(1)])

    assert not any((await scrape_for(cluster, 20 * 60)).values())
