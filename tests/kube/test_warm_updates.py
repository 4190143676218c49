"""A DaemonSet with Kubernetes' default update strategy, on nodes that unpack slowly."""

import random

import pytest

from kube.objects import daemon_set
from kube.release import IMAGE, Release
from kubelab.archives import program_image, read_archive, with_layers
from kubelab.machine import BIN
from kubelab.programs import program
from lab import images
from lab.built import image_archive
from lab.node import metrics_in
from lab.once import assert_sent_once
from lab.pacing import PacedDecompressor
from lab.process import wait_until

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(1200)]

LAYERS = [size * images.MIB for size in (6, 3, 2, 1)]
UNPACK_RATE = images.MIB
UNLIMITED = 1e12


def app(version):
    rng = random.Random(version)
    layers = [images.layer(rng, size, compressed=True) for size in LAYERS]
    return with_layers(program_image(program("pause")), layers)


def test_a_daemon_sets_later_nodes_unpack_its_update_while_the_first_one_pulls(new_cluster):
    archive = read_archive(image_archive())
    with new_cluster(nodes=3) as cluster:
        nodes = cluster.nodes
        decompressors = [PacedDecompressor(node.machine.path(BIN), UNLIMITED, seen_as=BIN) for node in nodes]
        cluster.push(archive, "spegel-gossip", "dev")
        release = Release(cluster, IMAGE)
        release.install("spegelGossip.warmUpdates=true", "spegelGossip.minFreeSpace=1MiB")
        cluster.apply(daemon_set("app", cluster.push(app(1), "team/app", "1.0.0")))
        release.wait_rolled_out("app", len(nodes))
        update = app(2)
        reference = cluster.push(update, "team/app", "1.1.0")
        size = sum(layer.size for layer in update.blobs[-len(LAYERS) :])
        for decompressor in decompressors:
            decompressor.pace(UNPACK_RATE)
            decompressor.forget()
        cluster.registry.forget()

        def unpacked():
            return [decompressor.unpacked_bytes() for decompressor in decompressors]

        cluster.kubectl("set", "image", "daemonset/app", f"app={reference}")

        wait_until(lambda: max(unpacked()) >= size, what="the first node to unpack the update")
        assert min(unpacked()) > 0
        release.wait_rolled_out("app", len(nodes))
        assert unpacked() == [size] * len(nodes)
        assert_sent_once(update, cluster.registry.blob_bytes(update), release.leases())
        # The second pod may arrive before its node has finished, and then takes the work over.
        wait_until(
            lambda: any(metrics_in(node.namespace)["spegel_gossip_warm_pulls_total"] for node in nodes),
            what="a pull to find its image warm",
        )
