"""The question to witnesses on the wire, with peers that are old, paused, late or dishonest."""

from collections import Counter
from contextlib import ExitStack

import msgpack
import pytest
import trio

from integration.net.wire.endpoints import make_keyring
from integration.resolving.mirrors import CACHE, NAME, SERVER
from integration.routing.lookup.nodes import Nodes
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.oci.digest import Digest
from spegel_gossip.resolving.outages import witnesses
from spegel_gossip.resolving.outages.witnesses import (
    WITNESS_PATH,
    WITNESSES,
    Witnesses,
    WitnessQuestion,
    host_id,
    witness_order,
)

HELD, MOVED = Digest.of(b"held"), Digest.of(b"moved")
OLD_RELEASE, LATE, GARBAGE, PAUSED = "old release", "late", "garbage", None


async def endpoints_of(_registry):
    return [CACHE, SERVER]


class Cluster:
    def __init__(self, nodes):
        self._nodes, self.questions = nodes, []

    async def start(self, *testimonies):
        """Start a peer for each testimony, and a node that asks them in that order."""
        self.asker = await self._nodes.make("asker")
        peers = [await self._start_peer(f"n{number}", one) for number, one in enumerate(testimonies)]
        self.asker.meets(*peers)
        return self._join(self.asker, None, [self.asker.lookup.peer(one.name) for one in peers])

    async def _start_peer(self, name, testimony):
        async def testify(*question):
            self.questions.append(question)
            if testimony == LATE:
                await trio.sleep_forever()
            return testimony

        node = await self._nodes.make(name)
        if testimony == GARBAGE:
            node.server.route(WITNESS_PATH, lambda _request, exchange: exchange.respond(200, body=b"\xc1"))
        elif testimony != OLD_RELEASE:
            self._join(node, testify, [])
        return node

    def _join(self, node, testify, peers):
        return Witnesses(testify, endpoints_of, client=node.client, server=node.server, peers=lambda: peers)


@pytest.fixture
async def cluster(virtual_time):
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            yield Cluster(Nodes(nursery, stack, make_keyring()))
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("testimonies", "responses"),
    [
        ([], []),
        ([[HELD], [MOVED], [None]], [HELD, MOVED, None]),
        ([OLD_RELEASE, PAUSED, GARBAGE, OLD_RELEASE, [MOVED]], [MOVED]),
        ([LATE, [HELD], [MOVED]], [HELD, MOVED]),
        ([[], [], [], [MOVED]], []),
    ],
    ids=["alone", "three", "peers that cannot probe", "late", "a real outage"],
)
async def test_a_node_hears_three_peers_that_can_probe(cluster, testimonies, responses):
    asker = await cluster.start(*testimonies)

    assert Counter(await asker.ask(NAME, HELD)) == Counter(responses)
    hosts = host_id(CACHE, NAME), host_id(SERVER, NAME)
    assert set(cluster.questions) <= {(NAME, HELD, hosts)}


@pytest.mark.parametrize(
    "question",
    [
        b"",
        encode(WitnessQuestion("NOT A NAME", str(HELD), ())),
        encode(WitnessQuestion(str(NAME), "sha256:short", ())),
        encode(WitnessQuestion(f"registry.test/app@{MOVED}", str(HELD), ())),
        encode(WitnessQuestion(str(NAME), str(HELD), ("host",) * 100)),
    ],
    ids=["empty", "name", "digest", "two digests", "hosts"],
)
async def test_a_malformed_question_is_rejected(cluster, question):
    await cluster.start([HELD])
    asker = cluster.asker

    response = await asker.client.call(asker.lookup.peer("n0"), "POST", WITNESS_PATH, body=question)

    assert (response.status, cluster.questions) == (400, [])


def test_the_field_order_is_fixed():
    assert encode(WitnessQuestion("n", "d", ("h",))) == msgpack.packb(["n", "d", ["h"]])
    assert encode(witnesses.Testimony(("d", ""))) == msgpack.packb([["d", ""]])
    assert host_id(SERVER, NAME) == str(Digest.of(b"https://registry.test:5000/v2 team/app"))


def test_no_peer_is_the_witness_of_a_large_part_of_the_cluster():
    members = [f"node-{number}" for number in range(100)]

    chosen = Counter(peer for name in members for peer in witness_order(name, members)[:WITNESSES])

    assert max(chosen.values()) <= 4 * WITNESSES
