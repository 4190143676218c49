"""The kubelet never removes an image that a pod mounts as a volume, so its layers count as in use."""

import pytest

from kube import twins
from kube.objects import pod
from kube.twins import IMAGE_VOLUMES, Group, app, install_with_helm, running, wait_for
from kubelab.runtime import PAUSE_IMAGE

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(900)]

CLUSTER = twins.CLUSTER


def test_the_layers_of_a_volume_outlast_those_of_a_newer_unused_image(cluster):
    group = Group(cluster, has_twin=False, kubelet_flags=[IMAGE_VOLUMES])
    node = group.ours
    with running(cluster, group):
        install_with_helm(cluster, group)
        group.pull("volume:v1", app(2))
        group.pull("unused:v1", app(2))
        (container,) = pod("reader", PAUSE_IMAGE, node="")["spec"]["containers"]
        group.start_pod(
            "reader",
            PAUSE_IMAGE,
            containers=[container | {"volumeMounts": [{"name": "image", "mountPath": "/volume"}]}],
            volumes=[{"name": "image", "image": {"reference": group.reference("volume:v1")}}],
        )
        assert all(map(node.has_layers, group.images.values()))

        group.leave_free(15.2)

        wait_for(node, "a layer to give way", lambda: node.free() > 16)
        assert {name for name, image in group.images.items() if node.has_layers(image)} == {"volume:v1"}
