"""Nodes pull one new image in the same second: the registry sends each blob once."""

import pytest

from e2e import herds
from e2e.herds import Herd, Links
from lab import images
from lab.cluster import Lab
from lab.containerd import BOTH
from lab.once import REREAD, assert_sent_once
from lab.process import wait_until

CONTAINERD_VERSIONS = BOTH
NODES = 8
LINKS = Links(registry=200.0, node=400.0)


def assert_accounted(herd: Herd) -> None:
    """What the nodes say of where their bytes came from adds up with what the registry sent."""
    nodes, result = herd.lab.nodes, herd.result()
    wait_until(
        lambda: all(f"image={herd.reference}" in node.log.read_text() for node in nodes),
        what="each node's line about the image",
        logs=[node.log for node in nodes],
    )
    sums = [leases["bytes"] for leases in herd.lab.leases()]
    sent = (1 + REREAD) * result.blob_bytes
    assert sum(one["upstream"] for one in sums) <= sent
    assert sum(one["saved"] for one in sums) >= len(nodes) * result.size - sent


# One layer is one chain through all nodes; ten stand in line for containerd's three slots.
@pytest.mark.parametrize(
    ("count", "mebibytes"),
    [pytest.param(4, 8, marks=pytest.mark.matrix), (1, 32), pytest.param(10, 2, marks=pytest.mark.matrix)],
)
def test_a_cold_herd_asks_the_registry_once(lab: Lab, count: int, mebibytes: int) -> None:
    herds.start(lab)
    image = images.image(900 + count, [mebibytes * images.MIB] * count)
    reference = lab.registry.push(image, f"herd/app{count}")
    herds.limit(lab, LINKS)

    with Herd(lab, image, reference) as herd:
        herd.begin(*lab.nodes)
        herd.wait_ended()

    requests = lab.registry.requests()
    assert len([one for one in requests if one.is_manifest and one.method == "GET"]) == len(lab.nodes)
    assert herd.result().failed == []
    assert_sent_once(image, herd.result().blob_bytes, lab.leases())
    assert_accounted(herd)
