"""A node learns from its peers whether they can connect to it."""

import pytest

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.gossip import inbound
from spegel_gossip.membership.gossip.inbound import ConnectBack, InboundCheck, request_connect_back
from spegel_gossip.membership.gossip.tcp_watch import TcpFault
from spegel_gossip.swim.address import Address

OWN = Address("10.0.0.1", 21501)
FAILS = TcpFault.NO_CONNECTION
NO_RESPONSE = object()


@pytest.mark.parametrize(
    ("faults", "source", "asked", "remedy"),
    [
        ({}, OWN.host, "", None),
        ({"b": None, "c": FAILS}, OWN.host, "b", None),
        ({"b": FAILS, "c": FAILS, "d": None}, OWN.host, "bcd", None),
        ({"b": NO_RESPONSE, "c": NO_RESPONSE}, OWN.host, "bc", None),
        ({"b": None}, "10.9.9.9", "b", None),
        ({"b": FAILS}, OWN.host, "bb", "allow TCP port 21501 from the other nodes to this node"),
        ({"b": NO_RESPONSE, "c": FAILS}, "10.9.9.9", "bc", "set --advertise-address 10.9.9.9 on this node"),
    ],
)
async def test_a_node_blames_itself_only_if_no_peer_connects(faults, source, asked, remedy):
    requests = []

    async def request(peer):
        requests.append(peer.name)
        return None if faults[peer.name] is NO_RESPONSE else ConnectBack(peer.name, faults[peer.name], source)

    check = InboundCheck(request, lambda count: [Peer(name, "", ()) for name in faults][:count])
    await check.check()

    assert sorted(requests) == list(asked)
    assert [one.remedy.partition(";")[0] for one in check.findings([OWN])] == ([remedy] if remedy else [])
    for finding in check.findings([OWN]):
        assert finding.level == ("warn" if NO_RESPONSE in faults.values() else "fail")


async def test_a_peer_connects_back_only_to_members(nodes, monkeypatch):
    a = await nodes.start("a")
    b, outsider = await nodes.start("b", [a.address]), await nodes.start("c")
    await a.until_live("a", "b")
    peer = Peer("a", "", (a.address,))

    assert await request_connect_back(b.client, peer) == ConnectBack("a", None, "127.0.0.1")
    assert await request_connect_back(outsider.client, peer) is None

    monkeypatch.setattr(inbound, "CONNECT_BACK_PATH", "/gossip/unknown-to-an-older-release")
    assert await request_connect_back(b.client, peer) is None
