"""Images that are pinned and pulled by digest."""

from lab import images
from lab.cluster import Lab
from lab.containerd import BOTH
from lab.registry import HOST

CONTAINERD_VERSIONS = BOTH


def test_with_a_filter_an_image_pulled_by_digest_is_shared_across_restarts(lab: Lab) -> None:
    a, b, c = lab.nodes
    only_registry = f"--mirror-registry={HOST}"
    lab.start_nodes(only_registry)
    image = images.image(207, [0, 40_000])
    reference = lab.registry.push(image, "team/pinned", "v1")
    pinned = f"{reference.removesuffix(':v1')}@{image.root.digest}"
    a.containerd.pull(pinned)
    for digest in image.digests:
        b.wait_holders(digest, "a")
    b.wait_settled()
    lab.registry.stop()

    b.containerd.pull(pinned)
    for node in (a, b):
        node.stop()
        node.start(only_registry)
        node.wait_ready()
    for digest in image.digests:
        c.wait_holders(digest, "a", "b")
    c.wait_settled()
    c.containerd.pull(pinned)

    assert c.containerd.wrong_digests(image.digests) == []
