"""Tests of `SwarmNode` with four in-memory members. Each test controls which messages are delivered."""

from __future__ import annotations

import random

import pytest

from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.advertisement import ACK_TIMEOUT, COALESCE_INTERVAL, SPREAD_INTERVAL
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.swarm.lease_request import RESEND_INTERVAL
from spegel_gossip.routing.swarm.messages import FetchRequest, FetchResponse, Verdict
from spegel_gossip.routing.swarm.node import SwarmNode
from spegel_gossip.routing.swarm.pulls import MAX_BLOBS, MAX_MISSING_BYTES
from spegel_gossip.routing.swarm.request import Fault, NextAction, SwarmRequest
from spegel_gossip.swim.names import name_hash

NAMES = ("a", "b", "c", "d")
BLOBS = [Digest.of(str(number).encode()) for number in range(50)]
MIB = 1 << 20
TOTAL = 100 * MIB
UNIX_MS = 1_700_000_000_000


class Cluster:
    """Members that know each other, and a clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.directories = {
            name: Directory(name, 1, "", max_datagram=1_100, rng=random.Random(name)) for name in NAMES
        }
        self.nodes = {name: SwarmNode(one, first_id=1) for name, one in self.directories.items()}
        ring = Ring.of(dict.fromkeys(NAMES, ""))
        for name, one in self.directories.items():
            one.attach_swarm(self.nodes[name].describe, self.nodes[name].holder_added)
            one.start(0.0)
            for other in NAMES:
                one.member_alive(other, 1, "", 0.0)
            one.change_ring(ring, 0.0)
            assert name in one.members
        for _ in range(5):
            self.now += SPREAD_INTERVAL
            self.deliver()

    def deliver(self, *, lost_to: str = "") -> None:
        """Deliver all pending messages, except those addressed to `lost_to`."""
        for name, one in self.directories.items():
            one.handle_timer(self.now)
            for message in one.messages_to_send():
                if message.to == lost_to:
                    continue
                reply = self.directories[message.to].receive(message.body, name, self.now, UNIX_MS)
                if reply is not None:
                    one.receive(reply, message.to, self.now, UNIX_MS)

    def handle_response(self, name: str) -> list[str]:
        """Deliver a member's pending swarm messages, and return their recipients."""
        told = []
        self.nodes[name].handle_timer(self.now, UNIX_MS)
        for to, message in self.nodes[name].messages_to_send():
            told.append(to)
            self.nodes[to].receive(message, name, self.now, UNIX_MS)
        return told

    def arriving(self, name: str, blob: Digest, *, token: int = 0, decider: str = "") -> None:
        """Report to the ring owners that a member is downloading a blob."""
        downloads = self.nodes[name].downloads
        downloads.requested(blob, offset=0, total=TOTAL, now=self.now)
        if token:
            downloads.leased(blob, token, decider, now=self.now)
        else:
            downloads.attached(blob, 1, decider, "x")
        downloads.changed(blob, offset=MIB, total=TOTAL, now=self.now)
        self.handle_response(name)

    def done(self, name: str, blob: Digest) -> list[str]:
        """Complete a member's download, and return the recipients of its report."""
        self.nodes[name].downloads.ended(blob, is_done=True)
        return self.handle_response(name)

    def has_it_all(self, owner: str, blob: Digest, name: str) -> bool:
        """Return whether an owner considers a member's download complete."""
        spread = self.nodes[owner].owner.rollouts.get(pack_key(blob))
        return spread is not None and spread.receivers[name].is_done


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def blob(cluster: Cluster) -> Digest:
    """A blob that "d" does not own."""
    return next(blob for blob in BLOBS if "d" not in cluster.directories["a"].owners(pack_key(blob)))


def test_an_advertisement_replaces_a_readers_done_report(cluster: Cluster, blob: Digest) -> None:
    key = pack_key(blob)
    owners = cluster.directories["d"].owners(key)
    cluster.arriving("d", blob)
    cluster.directories["d"].put(key, cluster.now, size=TOTAL)

    assert cluster.done("d", blob) == []
    assert not any(cluster.has_it_all(owner, blob, "d") for owner in owners[:2])
    cluster.now += COALESCE_INTERVAL
    cluster.deliver()
    assert all(cluster.has_it_all(owner, blob, "d") for owner in owners[:2])


def test_an_owner_learns_of_its_own_copy_from_its_advertisement(cluster: Cluster, blob: Digest) -> None:
    key = pack_key(blob)
    first, second, _ = cluster.directories["d"].owners(key)
    cluster.arriving(first, blob)
    cluster.directories[first].put(key, cluster.now, size=TOTAL)
    assert cluster.done(first, blob) == []
    cluster.now += COALESCE_INTERVAL
    cluster.deliver()
    assert cluster.has_it_all(first, blob, first)
    assert cluster.has_it_all(second, blob, first)


def test_a_completed_lease_is_reported_as_well_as_advertised(cluster: Cluster, blob: Digest) -> None:
    key = pack_key(blob)
    cluster.arriving("d", blob, token=7)
    cluster.directories["d"].put(key, cluster.now, size=TOTAL)
    assert cluster.done("d", blob) == list(cluster.directories["d"].owners(key)[:2])


def test_an_unadvertised_blob_gets_a_done_report(cluster: Cluster, blob: Digest) -> None:
    cluster.arriving("d", blob)
    assert cluster.done("d", blob) == list(cluster.directories["d"].owners(pack_key(blob))[:2])


def test_a_non_owner_that_assigned_the_source_gets_a_report(cluster: Cluster, blob: Digest) -> None:
    key = pack_key(blob)
    [reader, *_] = cluster.directories["d"].owners(key)
    cluster.arriving(reader, blob, decider="d")
    cluster.directories[reader].put(key, cluster.now, size=TOTAL)
    assert cluster.done(reader, blob) == ["d"]


def test_an_owner_that_misses_advertisements_gets_a_report(cluster: Cluster, blob: Digest) -> None:
    key = pack_key(blob)
    first, *_ = cluster.directories["d"].owners(key)
    cluster.arriving("d", blob)
    cluster.directories["d"].put(key, cluster.now, size=TOTAL)
    cluster.now += COALESCE_INTERVAL
    cluster.deliver(lost_to=first)
    cluster.now += ACK_TIMEOUT
    cluster.deliver(lost_to=first)
    assert cluster.done("d", blob) == [first]


def asked(cluster: Cluster, name: str, blob: Digest) -> FetchRequest:
    """Return the request that a member sends to a ring owner."""
    cluster.nodes[name].request_source(SwarmRequest(blob, total=TOTAL), cluster.now, UNIX_MS)
    [(_, ask)] = cluster.nodes[name].messages_to_send()
    assert isinstance(ask, FetchRequest)
    return ask


def test_a_request_carries_the_latest_missing_bytes_of_the_image(cluster: Cluster, blob: Digest) -> None:
    node, other = cluster.nodes["d"], Digest.of(b"other")
    assert asked(cluster, "d", blob).need.missing_bytes == 0
    node.pull_started({blob: 10, other: 20})
    assert asked(cluster, "d", blob).need.missing_bytes == 30
    node.pull_started({blob: 10, other: 1 << 63})
    assert asked(cluster, "d", blob).need.missing_bytes == MAX_MISSING_BYTES, (
        "sizes that no image has stay sendable"
    )
    node.pull_started({Digest.of(b"part %d" % number): 1 for number in range(MAX_BLOBS)})
    assert asked(cluster, "d", blob).need.missing_bytes == 0, "only so many parts are remembered"


def test_a_source_that_this_node_cannot_reach_is_not_named_again(cluster: Cluster, blob: Digest) -> None:
    owner = cluster.directories["d"].owners(pack_key(blob))[0]
    cluster.arriving(owner, blob, token=7)
    node = SwarmNode(cluster.directories["d"], first_id=1, can_reach=lambda name: name != owner)
    request = SwarmRequest(blob, total=TOTAL)
    node.request_source(request, cluster.now, UNIX_MS)
    for _ in range(2):
        [(to, ask)] = [one for one in node.messages_to_send() if isinstance(one[1], FetchRequest)]
        told = cluster.nodes[to].receive(ask, "d", cluster.now, UNIX_MS)
        assert told is not None
        node.receive(told, to, cluster.now, UNIX_MS)
        cluster.now += 1.0
        node.handle_timer(cluster.now, UNIX_MS)
    assert node.decided() == [request]
    assert request.next_action is NextAction.FETCH


def test_a_response_read_after_the_resend_time_is_accepted(cluster: Cluster, blob: Digest) -> None:
    node, request = cluster.nodes["d"], SwarmRequest(blob, total=TOTAL)
    node.request_source(request, cluster.now, UNIX_MS)
    [(owner, ask)] = node.messages_to_send()
    told = cluster.nodes[owner].receive(ask, "d", cluster.now, UNIX_MS)
    assert told is not None
    cluster.now += 2 * RESEND_INTERVAL
    node.receive(told, owner, cluster.now, UNIX_MS)
    assert node.messages_to_send() == []
    assert node.decided() == [request]
    assert request.next_action is NextAction.FETCH


@pytest.mark.parametrize("is_reachable", [True, False])
def test_an_owner_that_repeats_a_failed_source_is_assumed_to_have_no_other(
    cluster: Cluster, blob: Digest, *, is_reachable: bool
) -> None:
    node = SwarmNode(cluster.directories["d"], first_id=1, can_reach=lambda _name: is_reachable)
    request = SwarmRequest(blob, total=TOTAL)
    request.source_failed("a", Fault.USELESS)
    node.request_source(request, cluster.now, UNIX_MS)
    [(owner, ask)] = node.messages_to_send()
    node.receive(FetchResponse(ask.id, Verdict.READ, (name_hash("a"),)), owner, cluster.now, UNIX_MS)
    assert node.decided() == [request]
    assert request.next_action is NextAction.FETCH_UNLEASED


def test_the_first_offered_source_that_has_not_failed_is_used(cluster: Cluster, blob: Digest) -> None:
    node = SwarmNode(cluster.directories["d"], first_id=1, can_reach=lambda name: name != "b")
    request = SwarmRequest(blob, total=TOTAL)
    request.source_failed("a", Fault.USELESS)
    node.request_source(request, cluster.now, UNIX_MS)
    [(owner, ask)] = node.messages_to_send()
    sources = tuple(name_hash(name) for name in ("a", "b", "c"))
    node.receive(FetchResponse(ask.id, Verdict.READ, sources), owner, cluster.now, UNIX_MS)
    assert request.source is not None
    assert request.source.name == "c"
