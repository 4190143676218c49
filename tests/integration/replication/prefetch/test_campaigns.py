from collections.abc import Sequence

import pytest
import trio
import trio.testing

from integration.replication.prefetch.nodes import ROOT, Nodes, PrefetchNode
from integration.routing.lookup.nodes import until_true
from spegel_gossip.interfaces.pulling import PullFailedError, PullLogin, PullProblem
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.campaign import (
    MAX_CAMPAIGNS,
    UNREACHABLE_TIMEOUT,
    Campaign,
    Campaigns,
    TooManyCampaignsError,
)
from spegel_gossip.replication.prefetch.jobs import POLL_TIMEOUT
from spegel_gossip.replication.prefetch.messages import PullState

APP = Reference.parse("registry.example.com/team/app:v1")


def begin(campaigns: Campaigns, *names: str, at_once: int = 8) -> Campaign:
    return campaigns.begin(APP, [Peer(name, "z", ()) for name in names], at_once=at_once)


async def until_ended(campaign: Campaign) -> None:
    await until_true(lambda: campaign.has_ended)


def begun(nodes: Sequence[PrefetchNode]) -> int:
    return sum(bool(node.puller.begun) for node in nodes)


async def test_every_node_pulls_and_is_polled_until_it_finishes(nodes: Nodes) -> None:
    started = [await nodes.start(name) for name in "abc"]
    campaign = begin(nodes.campaigns(started[0]), "a", "b", "c")
    await until_true(lambda: begun(started) == 3)
    assert not campaign.has_ended
    started[2].puller.failure = PullFailedError(PullProblem.UNKNOWN_IMAGE, "not found")
    for node in started:
        node.puller.may_end.set()

    await until_ended(campaign)

    states = {name: status.state for name, status in campaign.nodes.items()}
    assert states == {"a": PullState.DONE, "b": PullState.DONE, "c": PullState.FAILED}
    assert campaign.nodes["c"].problem is PullProblem.UNKNOWN_IMAGE
    assert [node.puller.begun for node in started] == [[str(APP)]] * 3


async def test_peers_get_only_the_digest_and_a_peer_without_the_route_never_pulls(nodes: Nodes) -> None:
    first, peer, old = [await nodes.start(name, is_old=name == "c") for name in "abc"]
    login = PullLogin("ada", "secret")
    campaign = nodes.campaigns(first).begin(APP, list(nodes.peers.values()), at_once=8, logins=[login])
    await until_true(lambda: bool(first.puller.begun))
    assert campaign.nodes["b"].state is PullState.WAITING
    first.puller.may_end.set()

    await until_ended(campaign)

    assert [node.jobs.private.given for node in (first, peer, old)] == [[login], [ROOT], []]
    assert [status.problem.name for status in campaign.nodes.values()] == ["NONE", "NONE", "FAILED"]
    assert (begun([peer, old]), campaign.logins) == (0, ())


async def test_concurrent_pulls_are_limited(nodes: Nodes) -> None:
    started = [await nodes.start(name) for name in "abcd"]
    campaign = begin(nodes.campaigns(started[0]), "a", "b", "c", "d", at_once=2)
    await until_true(lambda: begun(started) >= 2)
    first = next(node for node in started if node.puller.begun)
    first.puller.may_end.set()
    await until_true(lambda: any(status.has_ended for status in campaign.nodes.values()))
    await until_true(lambda: begun(started) >= 3)
    assert begun(started) == 3

    for node in started:
        node.puller.may_end.set()
    await until_ended(campaign)

    assert {status.state for status in campaign.nodes.values()} == {PullState.DONE}


async def test_nodes_that_wait_for_their_turn_do_not_delay_the_polls_of_a_pull(
    nodes: Nodes, autojump_clock: trio.testing.MockClock
) -> None:
    node = await nodes.start("a")
    campaign = begin(nodes.campaigns(node), "a", *(f"n{number}" for number in range(5000)), at_once=1)

    await trio.sleep(POLL_TIMEOUT + 1)
    node.puller.may_end.set()
    await trio.sleep(5)

    assert (campaign.nodes["a"].state, node.puller.cancelled) == (PullState.DONE, 0)


async def test_a_missing_node_is_reported_as_unreachable_after_a_timeout(
    nodes: Nodes, autojump_clock: trio.testing.MockClock
) -> None:
    campaign = begin(nodes.campaigns(await nodes.start("a")), "gone")

    await trio.sleep(UNREACHABLE_TIMEOUT - 1)
    assert campaign.nodes["gone"].state is PullState.WAITING
    await trio.sleep(2)

    assert campaign.nodes["gone"].problem is PullProblem.UNREACHABLE


async def test_a_stopped_prefetch_starts_no_more_pulls(nodes: Nodes) -> None:
    started = [await nodes.start(name) for name in "ab"]
    campaign = begin(nodes.campaigns(started[0]), "a", "b", at_once=1)
    await until_true(lambda: begun(started) == 1)

    campaign.stop()
    await until_ended(campaign)

    assert {status.problem for status in campaign.nodes.values()} == {PullProblem.STOPPED}
    assert begun(started) == 1


async def test_an_unpolled_prefetch_is_cancelled(
    nodes: Nodes, autojump_clock: trio.testing.MockClock
) -> None:
    node = await nodes.start("a")
    campaign = begin(nodes.campaigns(node), "a")

    await trio.sleep(120)

    assert campaign.has_ended
    assert node.puller.cancelled == 1


async def test_concurrent_prefetches_are_limited(nodes: Nodes) -> None:
    node = await nodes.start("a")
    campaigns = nodes.campaigns(node)
    running = [begin(campaigns, "a") for _ in range(MAX_CAMPAIGNS)]
    with pytest.raises(TooManyCampaignsError):
        begin(campaigns, "a")

    node.puller.may_end.set()
    for campaign in running:
        await until_ended(campaign)

    begin(campaigns, "a")
    assert campaigns.get(running[0].request.id) is None
