"""Members with IPv4, IPv6, dual-stack and reused addresses."""

from collections.abc import Sequence

import pytest
import trio

from integration.membership.gossip.nodes import GossipNode, Nodes
from integration.routing.lookup.nodes import until_true
from lab.rights import needs_ipv6
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.gossip import joining
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.events import MemberDied, UdpBlocked
from spegel_gossip.swim.member import MemberState

NOWHERE = "127.0.0.77"
"""A loopback address that has no listener when a node binds only ::1."""


def address_in_use(node: GossipNode, of: str) -> Address:
    (detail,) = [one for one in node.gossip.details() if one.member.name == of]
    return detail.address


async def reach_each_other(*nodes: GossipNode) -> None:
    for asker in nodes:
        for peer in nodes:
            if asker is not peer:
                to = Peer(peer.name, "", peer.gossip.own.record.addresses)
                assert (await asker.client.call(to, "GET", "/gossip/ping")).status == 200


@pytest.mark.parametrize(
    "hosts",
    [
        ["127.0.0.1"],
        pytest.param(["::1"], marks=needs_ipv6),
        pytest.param(["127.0.0.1", "::1"], marks=needs_ipv6),
        pytest.param(["::1", "127.0.0.1"], marks=needs_ipv6),
    ],
)
async def test_ipv4_ipv6_and_dual_stack_members_find_each_other(nodes: Nodes, hosts: Sequence[str]) -> None:
    a = await nodes.start("a", hosts=hosts)
    b = await nodes.start("b", [a.address], hosts=hosts)
    c = await nodes.start("c", [b.address], hosts=list(reversed(hosts)))

    for node in (a, b, c):
        await node.until_live("a", "b", "c")
    await reach_each_other(a, b, c)

    assert a.told(MemberDied) == b.told(MemberDied) == c.told(MemberDied) == []


@needs_ipv6
async def test_the_working_address_of_two_is_found_and_kept(nodes: Nodes) -> None:
    # Simulate a dual-stack node whose IPv4 address is unreachable.
    a = await nodes.start("a", hosts=["127.0.0.1", "::1"])
    b = await nodes.start("b", [a.address], hosts=["::1", NOWHERE], listens_on="::1")
    await a.until_live("a", "b")
    await b.until_live("a", "b")

    await until_true(lambda: address_in_use(a, "b").host == "::1")
    rounds = a.gossip.status().counters.probes + 5
    await until_true(lambda: a.gossip.status().counters.probes >= rounds)

    assert address_in_use(a, "b").host == "::1"
    assert a.told(UdpBlocked) == []
    assert a.state_of("b") is MemberState.ALIVE
    await reach_each_other(a, b)


@needs_ipv6
async def test_the_working_address_is_cached(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "SAVE_DELAY", 0.0)
    monkeypatch.setattr(joining, "SAVE_INTERVAL", 0.0)
    a = await nodes.start("a", hosts=["127.0.0.1", "::1"])
    b = await nodes.start("b", [a.address], hosts=[NOWHERE, "::1"], listens_on="::1")
    await a.until_live("a", "b")
    await until_true(lambda: address_in_use(a, "b").host == "::1")

    c = await nodes.start("c", [a.address])  # triggers a write of the cache

    await until_true(lambda: {*a.member_cache.addresses} == {Address("::1", b.address.port), c.address})


async def test_the_new_port_of_a_restarted_member_is_cached(nodes, monkeypatch):
    monkeypatch.setattr(joining, "SAVE_DELAY", 0.0)
    monkeypatch.setattr(joining, "SAVE_INTERVAL", 0.0)
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    await until_true(lambda: a.member_cache.addresses == (b.address,))

    b.scope.cancel()
    await b.ended.wait()
    moved = await nodes.start("b", [a.address])

    await until_true(lambda: a.member_cache.addresses == (moved.address,))


async def test_a_pod_address_reused_across_clusters_does_not_merge_them(nodes: Nodes) -> None:
    # mimir#6187: reused pod addresses merged two clusters. Both clusters have the same key here.
    a = await nodes.start("a", cluster="one")
    b = await nodes.start("b", [a.address], cluster="one")
    await a.until_live("a", "b")
    y = await nodes.start("y", cluster="two")
    await b.stop()

    x = await nodes.start("x", [y.address], cluster="two", port=b.address.port)
    await x.until_live("x", "y")
    await a.until_told(MemberDied, "b")

    assert {member.name for member in a.gossip.members()} == {"a", "b"}
    assert {member.name for member in x.gossip.members()} == {"x", "y"}
    assert {member.name for member in y.gossip.members()} == {"x", "y"}


async def test_a_hanging_seed_does_not_block_joining(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    # memberlist's Join_DeadNode.
    monkeypatch.setattr("spegel_gossip.membership.gossip.streams.PUSH_PULL_TIMEOUT", 0.2)
    (mute,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port: int = mute.socket.getsockname()[1]
    async with mute:
        a = await nodes.start("a")
        b = await nodes.start("b", [Address("127.0.0.1", port), a.address])

        await b.until_live("a", "b")
        await until_true(lambda: b.gossip.status().counters.push_pulls_failed != 0)

    assert b.live() == {"a", "b"}


async def test_sixteen_encrypted_nodes_converge_after_a_member_stops_and_returns(nodes: Nodes) -> None:
    # memberlist's Integ.
    first = await nodes.start("n0")
    others = [await nodes.start(f"n{number}", [first.address]) for number in range(1, 16)]
    names = {f"n{number}" for number in range(16)}
    for node in (first, *others):
        await node.until_live(*names)

    await others[-1].stop()
    for node in (first, *others[:-1]):
        await node.until_told(MemberDied, "n15")
    again = await nodes.start("n15", [others[3].address])

    for node in (first, *others[:-1], again):
        await node.until_live(*names)
