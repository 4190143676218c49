import random

import pytest
import trio

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.gossip.distances import DISTANCE_TTL, Distances
from spegel_gossip.membership.gossip.tcp_watch import MAX_SAMPLE
from spegel_gossip.swim.address import Address

NEAR, FAR = 0.000_2, 0.16


class Network:
    def __init__(self):
        self.paths, self.connections, self.queue = {}, [], 0.0
        self.distances = Distances("own", self._measure, random.Random(1))

    def join(self, name, seconds, zone=""):
        """None means that the member accepts no connection."""
        self.paths[name] = seconds
        self.distances.put(Peer(name, zone, (Address("10.0.0.1", 21501),)))

    async def _measure(self, peer):
        self.connections.append(peer.name)
        if self.paths[peer.name] is None:
            await trio.sleep_forever()
        await trio.sleep(seconds := self.paths[peer.name] + self.queue)
        return seconds


@pytest.fixture
async def network(nursery):
    nursery.start_soon((network := Network()).distances.run)
    return network


async def test_one_site_costs_only_a_sample_of_connections(network, autojump_clock):
    for number in range(1_000):
        network.join(f"n{number}", NEAR)
    await trio.sleep(60)
    assert len(network.connections) == MAX_SAMPLE
    assert {network.distances.of(name) for name in network.paths} == {NEAR}


async def test_a_far_member_in_the_sample_has_all_measured(network, autojump_clock):
    for number in range(1_000):
        network.join(f"n{number}", FAR if number % 2 else NEAR)
    await trio.sleep(10)
    assert {name: network.distances.of(name) for name in network.paths} == network.paths


async def test_a_ping_that_waited_for_a_cpu_moves_no_member_away(network, autojump_clock):
    for number in range(100):
        network.join(f"n{number}", NEAR)
    await trio.sleep(1)
    for name in network.paths:
        network.distances.acked(name, 0.4)
    await trio.sleep(10)
    assert {network.distances.of(name) for name in network.paths} == {NEAR}


async def test_a_queue_on_the_own_link_moves_no_member_away(network, autojump_clock):
    network.join("old", NEAR)
    await trio.sleep(1)
    network.queue = 0.2
    network.join("new", NEAR)
    await trio.sleep(1)
    assert network.distances.of("new") == pytest.approx(NEAR)


async def test_a_quick_ack_corrects_a_distance(network, autojump_clock):
    network.join("congested", FAR)
    await trio.sleep(1)
    network.distances.acked("congested", NEAR)
    assert network.distances.of("congested") == NEAR


async def test_a_longer_route_is_noticed(network, autojump_clock):
    network.join("moved", NEAR)
    await trio.sleep(DISTANCE_TTL + 1)
    network.paths["moved"] = FAR
    network.distances.acked("moved", FAR)
    await trio.sleep(1)
    assert network.distances.of("moved") == FAR


async def test_an_unmeasured_member_counts_as_the_nearest_of_its_zone(network, autojump_clock):
    network.join("far", FAR, "b")
    network.join("farther", 2 * FAR, "b")
    network.join("blocked", None, "b")
    network.join("unknown", None, "c")
    await trio.sleep(60)
    assert [network.distances.of(name) for name in ("blocked", "unknown", "own")] == [FAR, 0, 0]
    assert len(network.connections) == 4
