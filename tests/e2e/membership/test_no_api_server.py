"""Nodes work when they can reach only their peers, containerd and the registry.

No lab has an API server, DNS or internet access, and every test checks that no packet went to the API server.
This file covers settings that appear to need such access.
"""

import pytest

from lab import images
from lab.cluster import Lab
from lab.containerd import ANY

CONTAINERD_VERSIONS = ANY

NOWHERE = "10.200.0.1"
"""An address whose packets the bridge drops. The API server's address is avoided, as it is monitored."""


@pytest.mark.matrix
def test_an_unresolvable_seed_name_blocks_nothing(lab: Lab) -> None:
    a, b = lab.nodes[:2]
    image = images.image(91, [0, 100_000])
    reference = lab.registry.push(image, "team/no-dns", "v1")
    unresolved = "--seed-dns=spegel-gossip.default.svc.cluster.local"
    a.start(unresolved, seeds=[])
    a.wait_ready()
    b.start(unresolved, seeds=[a.address])
    b.wait_ready()
    b.wait_members("a", "b")
    a.containerd.pull(reference)
    b.wait_holders(reference, "a")
    lab.registry.stop()
    b.containerd.pull(reference)
    assert b.containerd.wrong_digests(image.digests) == []


@pytest.mark.matrix  # tests/integration/membership has a seed that hangs
def test_a_seed_that_drops_packets_blocks_nothing(lab: Lab) -> None:
    a, b = lab.nodes[:2]
    a.start(seeds=[])
    a.wait_ready()
    b.start(seeds=[NOWHERE, a.address])
    b.wait_ready()
    b.wait_members("a", "b")
