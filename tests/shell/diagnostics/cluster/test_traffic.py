"""Traffic totals outlive restarts and nodes."""

import time
from contextlib import closing

import pytest
import trio

from fakes.runtime import Runtime
from lab import images
from shell.net.wire.endpoints import make_keyring
from shell.routing.lookup.nodes import until_true
from spegel_gossip.diagnostics.cluster.traffic import FILE_NAME, TRAFFIC_PATH, Traffic, cluster_totals
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.swim.address import Address

IMAGE = images.image(1, [100_000])
PULL = IMAGE.root.size, sum(blob.size for blob in IMAGE.blobs)
"""The bytes from the registry and from peers."""


async def pull_and_stop(node, state_dir, *, now_ms=1, client=None, members=(), until=lambda: True):
    runtime = Runtime()
    traffic = Traffic(node, runtime.ledger, state_dir, now_ms=now_ms)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(traffic.run, client, lambda: members)
        await runtime.pull("v1", IMAGE, peer="b")
        await until_true(until)
        nursery.cancel_scope.cancel()
    return traffic


async def test_totals_continue_after_a_restart(tmp_path):
    before = await pull_and_stop("a", tmp_path)
    after = await pull_and_stop("a", tmp_path, now_ms=2)

    assert after.own.since_ms == 1
    assert cluster_totals([after.own, before.own]) == (2 * PULL[0], 2 * PULL[1])


@pytest.mark.parametrize("content", [b"", b"{}", b'[["a", 1, -5, 0]]', b"[" * 100_000], ids=len)
async def test_a_damaged_file_begins_a_new_count_that_adds_to_the_old(tmp_path, content):
    before = await pull_and_stop("a", tmp_path)
    (tmp_path / FILE_NAME).write_bytes(content)
    after = await pull_and_stop("a", tmp_path, now_ms=2)

    assert (after.own.upstream, after.own.peers) == PULL
    assert cluster_totals([after.own, before.own]) == (2 * PULL[0], 2 * PULL[1])


async def test_a_cloned_state_directory_counts_once(tmp_path):
    original = await pull_and_stop("a", tmp_path)
    clones = [Traffic(name, Runtime().ledger, tmp_path, now_ms=2) for name in "bc"]

    assert cluster_totals(copy for node in (original, *clones) for copy in node.copies()) == PULL


async def test_a_witness_reports_a_node_that_is_gone(nursery, tmp_path):
    keyring, witness = make_keyring(), Traffic("b", Runtime().ledger, tmp_path, now_ms=1)
    credentials = {name: Credentials(name=name, boot=1, cluster="test", keyring=keyring) for name in "ab"}
    with (
        closing(open_peer_sockets("127.0.0.1", 0)) as sockets,
        closing(PeerClient(credentials["a"], clock=time.time)) as client,
    ):
        server = PeerServer(sockets.tcp, credentials["b"], clock=time.time)
        server.route(TRAFFIC_PATH, witness.serve)
        await nursery.start(server.run)
        members = [Peer("b", "", (Address("127.0.0.1", sockets.port),))]

        await pull_and_stop("a", tmp_path, client=client, members=members, until=lambda: witness.copies()[1:])
        nursery.cancel_scope.cancel()

    assert cluster_totals(witness.copies()) == PULL
