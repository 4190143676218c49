"""The basic use case: containerd pulls by tag from a peer while the registry is down."""

from lab import images
from lab.cluster import Lab
from lab.containerd import BOTH

CONTAINERD_VERSIONS = BOTH


def test_a_node_pulls_by_tag_from_a_peer_while_the_registry_is_stopped(lab: Lab) -> None:
    a, b = lab.nodes[:2]
    image = images.image(1, [0, 5 * images.MIB, 0])
    reference = lab.registry.push(image, "team/first", "v1")
    lab.start_nodes(nodes=[a, b])
    a.containerd.pull(reference)
    b.wait_holders(reference, "a")

    lab.registry.stop()
    b.containerd.pull(reference)

    assert b.containerd.wrong_digests(image.digests) == []
    assert lab.registry.requests(client=b.address) == []
