"""Traffic totals outlive restarts and nodes."""

import time
from contextlib import closing

import pytest
import trio

from fakes.runtime import Runtime, digest_of
from integration.net.wire.endpoints import make_keyring
from integration.routing.lookup.nodes import until_true
from lab import images
from spegel_gossip.diagnostics.cluster.progress import pull_progress
from spegel_gossip.diagnostics.cluster.traffic import FILE_NAME, TRAFFIC_PATH, ClusterTraffic, Traffic
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.ledger.pulls import PULL_TTL
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.swim.address import Address

IMAGE = images.image(1, [100_000])
SIZE = sum(blob.size for blob in IMAGE.blobs)
PULL = IMAGE.root.size, SIZE, SIZE
"""The bytes from the registry, from peers, and across zones."""


def traffic_of(node, runtime, state_dir, *, now_ms):
    """Return the totals of a node whose peer `b` is in another zone."""
    traffic = Traffic(
        node,
        runtime.ledger,
        state_dir,
        now_ms=now_ms,
        is_remote="b".__eq__,
        pulls=lambda: pull_progress(runtime.ledger, ContentFilter(), trio.current_time()),
    )
    runtime.listeners.subscribe("traffic", traffic)
    return traffic


async def pull_and_stop(node, state_dir, *, now_ms=1, client=None, members=(), until=lambda: True):
    runtime = Runtime()
    traffic = traffic_of(node, runtime, state_dir, now_ms=now_ms)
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
    assert ClusterTraffic([after.own, before.own]).totals() == tuple(2 * count for count in PULL)


@pytest.mark.parametrize("content", [b"", b"{}", b'[["a", 1, -5, 0]]', b"[" * 100_000], ids=len)
async def test_a_damaged_file_begins_a_new_count_that_adds_to_the_old(tmp_path, content):
    before = await pull_and_stop("a", tmp_path)
    (tmp_path / FILE_NAME).write_bytes(content)
    after = await pull_and_stop("a", tmp_path, now_ms=2)

    assert ClusterTraffic([after.own]).totals() == PULL
    assert ClusterTraffic([after.own, before.own]).totals() == tuple(2 * count for count in PULL)


async def test_the_file_of_release_0_4_0_is_continued(tmp_path):
    (tmp_path / FILE_NAME).write_bytes(b'[["a",7,10,20],["c",8,1,2]]')

    traffic = await pull_and_stop("a", tmp_path)

    assert ClusterTraffic(traffic.copies()).totals() == (PULL[0] + 11, SIZE + 22, SIZE)


async def test_copies_cross_zones_too_but_save_nothing_before_a_pull(tmp_path):
    runtime = Runtime()
    traffic = traffic_of("a", runtime, tmp_path, now_ms=1)

    for peer in "bc":
        runtime.ledger.background.received(digest_of(IMAGE.blobs[1]), peer, 500, 0.0, is_partial=False)

    assert ClusterTraffic(traffic.copies()).totals() == (0, 0, 500)


async def test_a_cloned_state_directory_counts_once(tmp_path):
    original = await pull_and_stop("a", tmp_path)
    clones = [traffic_of(name, Runtime(), tmp_path, now_ms=2) for name in "bc"]

    assert ClusterTraffic(copy for node in (original, *clones) for copy in node.copies()).totals() == PULL


async def test_a_backup_reports_a_node_that_is_gone(nursery, tmp_path):
    keyring, backup = make_keyring(), traffic_of("b", Runtime(), tmp_path, now_ms=1)
    credentials = {name: Credentials(name=name, boot=1, cluster="test", keyring=keyring) for name in "ab"}
    with (
        closing(open_peer_sockets("127.0.0.1", 0)) as sockets,
        closing(PeerClient(credentials["a"], clock=time.time)) as client,
    ):
        server = PeerServer(sockets.tcp, credentials["b"], clock=time.time)
        server.route(TRAFFIC_PATH, backup.serve)
        await nursery.start(server.run)
        members = [Peer("b", "", (Address("127.0.0.1", sockets.port),))]

        await pull_and_stop("a", tmp_path, client=client, members=members, until=lambda: backup.copies()[1:])
        nursery.cancel_scope.cancel()

    assert ClusterTraffic(backup.copies()).totals() == PULL
    now = trio.current_time()
    assert backup.orphaned_pulls({"a"}, now) == ()
    assert [(node, pull.state, pull.received) for node, pull in backup.orphaned_pulls((), now)] == [
        ("a", "done", SIZE)
    ]
    assert backup.orphaned_pulls((), now + PULL_TTL + 1) == ()
