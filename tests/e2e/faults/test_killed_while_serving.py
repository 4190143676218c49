"""A pull completes with the correct bytes when its source dies or loses the blob during the transfer."""

import os
from pathlib import Path

import pytest

from lab import images
from lab.cluster import Lab
from lab.node import Node
from lab.process import Process, wait_until

LAYER_SIZE = 48 * images.MIB
MEGABITS = 200.0
"""A link speed at which the layer takes two seconds, which leaves time to inject a fault."""

MIDDLE = 8 * images.MIB


def hold(reference: str, holders: list[Node], asker: Node) -> None:
    for node in holders:
        node.containerd.pull(reference)
        asker.wait_holders(reference, node.name)
    # Wait until every ring owner knows all holders, because the puller may query any owner.
    asker.wait_settled()


def begin_slow_pull(lab: Lab, node: Node, reference: str) -> Process:
    node.namespace.limit_bandwidth(MEGABITS)
    pull = node.containerd.begin_pull(reference, log=Path(lab.directory, "pull.log"))
    wait_until(
        lambda: node.containerd.ingested_bytes() >= MIDDLE,
        what=f"{MIDDLE} bytes of the layer at node {node.name}",
        logs=[pull.log, node.log],
        still_possible=pull.is_running,
    )
    return pull


def sent(nodes: list[Node]) -> dict[Node, int]:
    return {node: node.namespace.bytes_sent() for node in nodes}


def sending(before: dict[Node, int]) -> Node:
    """Return the node that has sent the most since `before`. A pull may end too soon to sample rates."""
    grown = {node: after - before[node] for node, after in sent([*before]).items()}
    sender = max(grown, key=grown.__getitem__)
    assert grown[sender] > images.MIB
    return sender


def test_another_holder_resumes_after_the_source_is_killed(lab: Lab) -> None:
    a, b, c = lab.nodes
    image = images.image(61, [LAYER_SIZE])
    reference = lab.registry.push(image, "team/two-holders", "v1")
    lab.start_nodes()
    hold(reference, [a, b], c)
    lab.registry.stop()

    before = sent([a, b])
    pull = begin_slow_pull(lab, c, reference)
    sending(before).kill()

    assert pull.wait() == 0, pull.log.read_text()
    assert c.containerd.wrong_digests(image.digests) == []


@pytest.mark.matrix
def test_another_holder_resumes_a_layer_that_is_truncated_on_disk(lab: Lab) -> None:
    a, b, c = lab.nodes
    image = images.image(64, [LAYER_SIZE])
    reference = lab.registry.push(image, "team/cut", "v1")
    lab.start_nodes()
    hold(reference, [a, b], c)
    lab.registry.stop()

    before = sent([a, b])
    pull = begin_slow_pull(lab, c, reference)
    os.truncate(sending(before).containerd.blob_path(image.blobs[1].digest), 2 * MIDDLE)

    assert pull.wait() == 0, pull.log.read_text()
    assert c.containerd.wrong_digests(image.digests) == []


@pytest.mark.parametrize("loser", [0, pytest.param(1, marks=pytest.mark.matrix)])
def test_a_layer_that_is_gone_from_one_holder_comes_from_the_other(lab: Lab, loser: int) -> None:
    a, b, c = lab.nodes
    image = images.image(65 + loser, [200_000])
    reference = lab.registry.push(image, f"team/gone{loser}", "v1")
    lab.start_nodes()
    hold(reference, [a, b], c)
    lab.registry.stop()
    lab.nodes[loser].containerd.blob_path(image.blobs[1].digest).unlink()

    c.containerd.pull(reference)

    assert c.containerd.wrong_digests(image.digests) == []


def test_the_registry_resumes_after_the_only_holder_stops(lab: Lab) -> None:
    a, b = lab.nodes[:2]
    image = images.image(62, [LAYER_SIZE])
    reference = lab.registry.push(image, "team/one-holder", "v1")
    lab.start_nodes(nodes=[a, b])
    hold(reference, [a], b)
    lab.registry.forget()

    pull = begin_slow_pull(lab, b, reference)
    a.kill()

    assert pull.wait() == 0, pull.log.read_text()
    assert b.containerd.wrong_digests(image.digests) == []
    layer = image.blobs[1].digest
    assert {one.path.rpartition("/")[2] for one in lab.registry.requests() if one.is_blob} == {layer}
    assert lab.registry.blob_bytes(image) <= LAYER_SIZE - MIDDLE


def test_a_node_whose_pull_was_interrupted_serves_the_next_node(lab: Lab) -> None:
    a, b, c = lab.nodes
    image = images.image(63, [LAYER_SIZE])
    reference = lab.registry.push(image, "team/interrupted", "v1")
    lab.start_nodes()
    hold(reference, [a], b)

    pull = begin_slow_pull(lab, b, reference)
    b.kill()
    b.start()
    assert pull.wait() == 0, pull.log.read_text()
    b.wait_ready()
    c.wait_holders(reference, "b")
    c.wait_settled()
    lab.registry.stop()
    a.kill()

    c.containerd.pull(reference)
    assert c.containerd.wrong_digests(image.digests) == []
