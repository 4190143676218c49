"""The only holder uploads far more slowly than the registry."""

import pytest

from e2e import herds
from lab import images
from lab.registry import HOST

NODES = 2
SIZE = 24_000_000


def copies_from_registry(lab, seed, *, upload):
    holder, reader = lab.nodes
    image = images.image(seed, [SIZE])
    reference = lab.registry.push(image, f"slow/holder{seed}")
    holder.containerd.pull(reference)
    reader.wait_holders(reference, holder.name)
    holder.namespace.limit_bandwidth(400, upload=upload)
    lab.registry.forget()
    reader.containerd.pull(reference)
    assert reader.containerd.wrong_digests(image.digests) == []
    return lab.registry.blob_bytes(image) / SIZE


def test_the_pull_continues_at_the_registry(lab):
    herds.start(lab, "--bypass-slow-peers")
    assert 0 < copies_from_registry(lab, seed=980, upload=4) < 1  # late even on a busy machine
    assert sum(one["counts"]["bypassed"] for one in lab.leases()) == 1
    reader = lab.nodes[1]
    assert reader.metrics()["spegel_gossip_transfer_pull_transitions_total"] >= 4
    (trial,) = reader.pull_record(f"{HOST}/slow/holder980:latest")["trials"]
    assert "MB/s per blob" in trial


@pytest.mark.matrix
def test_the_setting_keeps_the_pull_with_the_holder(lab):
    lab.start_nodes("--no-bypass-slow-peers")
    assert copies_from_registry(lab, seed=981, upload=10) == 0
