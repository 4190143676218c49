"""Nodes that want one layer at the same moment, and ask its holders for grants."""

import random
from collections import Counter
from types import SimpleNamespace

import msgpack
import pytest
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.routing import AllHoldersFailedError, Holders, Peer
from spegel_gossip.oci.digest import Digest
from spegel_gossip.replication.spares.grants import Grantee, Grantor

LAYER = Digest.of(b"layer")


class Cluster:
    """The node `first` has the layer."""

    def __init__(self):
        self.blobs, self.grantors, self.sent, self.rng = {}, {}, Counter(), random.Random(1)
        self.add_holder("first")

    def add_holder(self, name):
        self.blobs[name] = {LAYER}
        self.grantors[name] = Grantor(self.blobs[name])

    async def lookup(self, digest):
        await trio.sleep(0.001)
        names = self.rng.sample(sorted(self.blobs), min(64, len(self.blobs)))
        return Holders(tuple(Peer(name, "", ()) for name in names), 0)

    async def post(self, sender, holder, body):
        statuses = []

        async def respond(status, sealed):
            statuses.append(status)

        await trio.sleep(0.001)
        grantor = self.grantors[holder.name]
        await grantor.serve(SimpleNamespace(sender=sender, body=body), SimpleNamespace(respond=respond))
        return statuses[0]

    async def warm(self, name, seconds=1, keeps=True):
        grantee = Grantee(router=self, ask=lambda holder, body: self.post(name, holder, body))
        for _ in range(seconds):
            await grantee.acquire(LAYER)
            self.sent[(await grantee.lookup(LAYER)).holders[0].name] += 1 / seconds
            await trio.sleep(1)
        if keeps:
            self.add_holder(name)


@pytest.mark.parametrize("seconds", [1, 100])
async def test_no_node_sends_more_than_two_copies_to_a_hundred_nodes(autojump_clock, seconds):
    cluster = Cluster()

    async with trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(cluster.warm, f"n{number}", seconds)

    assert len(cluster.blobs) == 101
    assert max(cluster.sent.values()) == pytest.approx(2)


async def test_the_layer_spreads_although_the_first_readers_fail(autojump_clock):
    cluster = Cluster()
    for name in ("a", "b"):
        await cluster.warm(name, keeps=False)

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(cluster.warm, f"n{number}")

    assert (len(cluster.blobs), cluster.sent["first"]) == (21, 4)


async def test_a_layer_that_its_holders_have_lost_fails(autojump_clock):
    cluster = Cluster()
    cluster.blobs["first"].clear()

    with pytest.raises(AllHoldersFailedError):
        await cluster.warm("a")


@pytest.mark.parametrize("body", [b"", msgpack.packb(["sha256:0", False]), msgpack.packb([str(LAYER), 2])])
async def test_a_malformed_request_is_rejected(body):
    with pytest.raises(DecodeError):
        await Cluster().post("a", Peer("first", "", ()), body)
