"""The peer port is open for only one protocol, as often happens with security groups and tunnels."""

import pytest

from lab.cluster import Lab
from lab.node import PEER_PORT, Node
from lab.process import wait_until


def blocked(node: Node, name: str) -> str:
    (member,) = [one for one in node.admin("/members")["members"] if one["name"] == name]
    return str(member["tcp_blocked"])


@pytest.mark.parametrize(
    ("above", "said"),
    [(0, "connection fails"), pytest.param(1000, "large ones are lost", marks=pytest.mark.matrix)],
    ids=["closed", "mtu"],
)
def test_a_node_with_blocked_tcp_is_reported_until_its_port_opens(lab: Lab, above: int, said: str) -> None:
    lab.start_nodes()
    a, b, c = lab.nodes
    b.namespace.close_port(PEER_PORT, "tcp", above=above)

    for node in (a, c):
        node.admin("/findings")  # an idle node rarely probes
        wait_until(
            lambda node=node: said in blocked(node, "b"),
            what=f"node {node.name} to say that b's TCP port is blocked",
            logs=[node.log],
        )
    assert (blocked(a, "c"), blocked(c, "a"), blocked(b, "a")) == ("", "", "")
    assert a.live_members() == ["a", "b", "c"]
    assert said in a.cli("members")
    assert a.metrics()["spegel_gossip_members_blocked"] == 1
    assert f"this node {'to' if above == 0 else 'and'} b" in a.log.read_text()

    b.namespace.heal()
    wait_until(
        lambda: blocked(a, "b") == blocked(c, "b") == "",
        what="the open port to be found",
        logs=[a.log],
    )


@pytest.mark.matrix
def test_after_the_peer_port_has_moved_doctor_names_the_new_one(lab: Lab) -> None:
    """The lab's firewall is open only for `PEER_PORT`."""
    lab.start_nodes()
    new_port = PEER_PORT + 100

    for node in lab.nodes:
        node.kill()  # The firewall would keep a node that has moved from hearing of a departure too.
        seeds = [f"{other.address}:{new_port}" for other in lab.nodes if other is not node]
        node.start(f"--peer-listen={node.address}:{new_port}", seeds=seeds)
        node.wait_ready()

    for node in lab.nodes:
        wait_until(lambda node=node: node.live_members() == [node.name], what="isolation", logs=[node.log])
        advice = node.doctor("--cluster")[1]
        assert str(new_port) in advice
        assert str(PEER_PORT) not in advice
