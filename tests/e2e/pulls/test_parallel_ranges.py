"""With `concurrent_layer_fetch_buffer`, containerd still reads a layer from the mirror as one stream."""

import itertools
import re

import pytest

from e2e import herds
from lab import images
from lab.images import MIB

SINCE = "2.1.4"
SEEDS = itertools.count(900)
PARALLEL_RANGES = f"""
[plugins."io.containerd.transfer.v1.local"]
  concurrent_layer_fetch_buffer = {8 * MIB}
"""


@pytest.fixture(scope="module", autouse=True)
def _parallel_ranges(shared_lab):
    for node in shared_lab.nodes:
        node.containerd.stop()
        node.containerd.more_config = PARALLEL_RANGES


def new_herd(lab, layer_sizes):
    herds.lift(lab)
    seed = next(SEEDS)
    image = images.image(seed, layer_sizes)
    herd = herds.Herd(lab, image, lab.registry.push(image, f"ranges/{seed}", "v1"))
    herds.start(lab)
    return herd


@pytest.mark.parametrize(
    "layer_sizes",
    [[40 * MIB], pytest.param([18 * MIB] * 6, marks=pytest.mark.matrix)],
    ids=["one layer", "more layers than download slots"],
)
def test_cold_nodes_share_one_download(lab, layer_sizes):
    with new_herd(lab, layer_sizes) as herd:
        herds.limit(lab, herds.Links(registry=50))
        herd.begin(*lab.nodes)
        herd.wait_ended()
        result = herd.result()

    assert result.failed == []
    assert sum(one.status == 206 for one in lab.registry.requests()) > len(herd.image.blobs)
    # containerd closes each open-ended range early, which wastes the bytes in flight.
    assert result.sent < 1.3


@pytest.mark.parametrize(
    "loss",
    [
        "the peer dies",
        pytest.param("the peer stops", marks=pytest.mark.matrix),
        pytest.param("the peer removes the image", marks=pytest.mark.matrix),
        pytest.param("the local mirror stops", marks=pytest.mark.matrix),
        pytest.param("the local mirror dies", marks=pytest.mark.matrix),
    ],
)
def test_a_pull_survives_the_loss_of_its_source(lab, loss):
    peer, node, _ = lab.nodes
    with new_herd(lab, [80 * MIB]) as herd:
        layer = herd.image.blobs[1].digest
        peer.containerd.pull(herd.reference)
        node.wait_holders(layer, peer.name)
        node.namespace.limit_bandwidth(200)
        herd.begin(node)
        herd.wait_for(10 * MIB)
        {
            "the peer dies": peer.kill,
            "the peer stops": peer.stop,
            "the peer removes the image": lambda: peer.containerd.remove(herd.reference),
            "the local mirror stops": node.stop,
            "the local mirror dies": node.kill,
        }[loss]()
        herd.wait_ended()

        assert herd.result().failed == [], herd.pull_of(node).log.read_text()[-500:]
    assert len(re.findall(f"status=206.*/blobs/{layer}", node.log.read_text())) == 1
