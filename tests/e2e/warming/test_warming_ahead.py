"""Warming while the first node pulls, and a pod's pull that meets it."""

import os

import pytest

from e2e.warming.pair import start_slow_puller_and_warmer
from lab import images, kubelet
from lab.containerd import BOTH
from lab.images import MIB
from lab.pacing import PacedDecompressor
from lab.process import wait_until
from lab.warming import boot, snapshots, wait_warm, warm
from spegel_gossip.stores.containerd.copies.unpack import TAKEOVER_INTERVAL

NODES = 2
IS_STOCK = True
CONTAINERD_VERSIONS = BOTH


def wait_ahead(node):
    def is_ahead():
        return snapshots(node) and node.containerd.ingested_bytes() >= MIB

    wait_until(is_ahead, what="one layer to be unpacked while another arrives", logs=[node.log])


def test_a_layer_is_unpacked_while_the_first_node_downloads_the_next(lab):
    boot(lab)
    a, b = start_slow_puller_and_warmer(lab)
    image = images.image(5600, [0, 64 * MIB])

    with kubelet.pulling(a, lab.registry.push(image, "team/app")) as pull:
        wait_ahead(b)
        assert not pull.done()
        assert (b.containerd.images(), image.root.digest in b.containerd.digests()) == ([], False)
        a.namespace.lift_bandwidth_limit()
        assert kubelet.outcome_of(pull).image_id

    wait_warm(b, image)
    assert {one.client for one in lab.registry.requests() if one.is_blob} == {a.address}


@pytest.mark.matrix
def test_a_first_pull_that_is_cancelled_leaves_nothing_behind(lab):
    boot(lab)
    a, b = start_slow_puller_and_warmer(lab)

    with kubelet.pulling(a, lab.registry.push(images.image(5601, [0, 64 * MIB]), "team/app")) as pull:
        wait_ahead(b)
        assert pull.cancel()

    def leftovers():
        ctr = b.containerd
        return ctr.digests() or snapshots(b) or ctr.ingested_bytes() or ctr.ctr("leases", "ls", "-q")

    wait_until(lambda: not leftovers(), what="the copy to go", timeout=90, logs=[b.log])
    assert not b.containerd.images()
    assert "cannot warm" not in b.cli("doctor")


@pytest.mark.matrix
def test_a_pull_takes_over_the_bytes_of_a_layer_that_is_arriving(lab):
    boot(lab)
    a, b = start_slow_puller_and_warmer(lab)
    name = lab.registry.push(image := images.image(5602, [24 * MIB]), "team/app")
    sent = a.namespace.bytes_sent()

    with kubelet.pulling(a, name) as first:
        wait_until(lambda: b.containerd.ingested_bytes() >= 12 * MIB, what="half a layer", logs=[b.log])
        assert kubelet.pull(b, name).image_id
        assert kubelet.outcome_of(first).image_id

    assert a.namespace.bytes_sent() - sent < 1.25 * 24 * MIB
    assert lab.registry.blob_bytes() == sum(blob.size for blob in image.blobs)
    wait_until(lambda: not b.containerd.ctr("leases", "ls", "-q") and not warm(b), what="warming to end")


@pytest.mark.matrix
@pytest.mark.parametrize("seconds", [5, 2 * TAKEOVER_INTERVAL + 5])
def test_a_pull_waits_for_the_layer_that_is_being_unpacked(lab, seconds, tmp_path, monkeypatch):
    image = images.image(5603 + int(seconds), [2 * MIB, 0], compressed=True)
    name, size = lab.registry.push(image, "team/app"), sum(layer.size for layer in image.blobs[1:])
    decompressor = PacedDecompressor(tmp_path, size / seconds)
    monkeypatch.setattr(lab.nodes[1].containerd, "environment", {"PATH": f"{tmp_path}:{os.environ['PATH']}"})
    boot(lab)
    a, b = start_slow_puller_and_warmer(lab)
    assert kubelet.pull(a, name).image_id
    wait_until(decompressor.unpacked_bytes, what="the unpacking to begin", logs=[b.log])

    assert kubelet.pull(b, name).image_id

    assert decompressor.unpacked_bytes() == size
