"""An image that a pod mounts as a volume is pulled like any other."""

import pytest

from kube.objects import pod
from kubelab.archives import program_image
from kubelab.programs import program
from kubelab.runtime import PAUSE_IMAGE
from lab.images import MIB

# Kubernetes has image volumes by default from 1.35, and the lab's kubeadm is older.
pytestmark = [pytest.mark.matrix, pytest.mark.only_on("k3s")]


def pod_with_volume(name, reference, node):
    """A pod whose program exists only in the volume, so that it runs only if the volume has its files."""
    mounting = pod(name, PAUSE_IMAGE, node=node.name)
    mounting["spec"]["volumes"] = [{"name": "image", "image": {"reference": reference}}]
    mounting["spec"]["containers"][0] |= {
        "command": ["/volume/pause"],
        "volumeMounts": [{"name": "image", "mountPath": "/volume"}],
    }
    return mounting


def test_a_volume_comes_from_peers_also_in_an_outage(cluster, release, request):
    first, second, third = cluster.nodes
    reference = cluster.push(program_image(program("pause"), layers={831: MIB}), "team/volume", "v1")

    def start_on(node):
        name = f"volume-{node.name}"
        cluster.apply(pod_with_volume(name, reference, node))
        request.addfinalizer(lambda: cluster.kubectl("delete", "pod", name))
        release.wait_running(name)

    start_on(first)
    release.wait_holder(second, reference, first.name)
    start_on(second)
    assert {one.client for one in cluster.registry.requests() if one.is_blob} == {first.address}

    cluster.registry.stop()
    start_on(third)
