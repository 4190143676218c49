"""A registry's latency is the shortest wait for any blob."""

import random

import pytest

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.swarm.messages import Measurement
from spegel_gossip.swarm.node import SwarmNode
from spegel_gossip.swarm.state import Fallback, Upstream

MIB = 1 << 20
UPSTREAM = Upstream("registry", "app", Fallback.WHEN_LATE)
DISTANCE = 0.125

# The seconds from the lease to each write, and the offset after it.
WRITES = {
    "manifest": {0.125: 500},
    "tiny": {0.25: 1000},
    "after a login": {1.25: 1000},
    "large": {1.0: MIB, 1.25: 3 * MIB},
    "slowing": {1.0: MIB, 4.0: 3 * MIB},
}


def latency_after(blobs, known=()):
    directory = Directory("a", 1, "", max_datagram=1_000, rng=random.Random(1))
    directory.start(0.0)
    node = SwarmNode(directory, random.Random(1), registry_distance=lambda _registry: DISTANCE)
    node.pulls.history.merge("registry", known, 0.0)
    now = 100.0
    for name in blobs:
        digest, writes = Digest.of(name.encode()), WRITES[name]
        size = max(writes.values())
        fetch = node.begin(
            digest, now, size=size, offset=0, upstream=UPSTREAM, is_manifest=name == "manifest"
        )
        node.end(fetch, now)
        for seconds, offset in writes.items():
            node.ingest_changed(digest, offset, now + seconds)
        now += max(writes)
    return node.pulls.history.expected("registry", now).latency


@pytest.mark.parametrize(
    ("blobs", "latency"),
    [
        (["large"], 0.875),
        (["tiny", "large"], 0.25),
        (["large", "tiny"], 0.25),
        (["manifest", "tiny", "after a login", "large"], 0.25),
        (["slowing"], DISTANCE),
    ],
)
def test_the_shortest_wait_counts(blobs, latency):
    assert latency_after(blobs) == latency


def test_one_tiny_blob_corrects_a_latency_that_an_older_release_has_saved():
    assert latency_after(["tiny"], known=[Measurement(1, 0, MIB, MIB, 618, MIB)]) == 0.25
