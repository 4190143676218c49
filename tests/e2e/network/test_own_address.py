"""The address that a node advertises when it has no address flag, no seed and no default route."""

import pytest

from lab.cluster import missing_for_lab
from lab.network import Network
from lab.node import PEER_PORT
from spegel_gossip.node.advertising import own_addresses

pytestmark = pytest.mark.skipif(missing_for_lab() is not None, reason=f"not run: {missing_for_lab()}")


def test_the_first_node_of_a_site_without_a_default_route_advertises_the_address_that_others_reach() -> None:
    with Network() as network:
        a = network.add("a", 11, open_ports=[PEER_PORT])
        a.run("ip", "route", "del", "default")
        with a.entered():
            (address,) = own_addresses(bound_host="::", port=PEER_PORT, seeds=[])
        assert address.host == a.address
