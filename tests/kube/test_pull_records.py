"""The kubelet's records of who has pulled an image, after it has collected images for space."""

import pytest

from kube import twins
from kube.private_images import Pods, pull_secrets, push
from kube.twins import Group, begin_collection, install_with_helm, running

pytestmark = [
    pytest.mark.matrix,
    pytest.mark.only_on("kubeadm"),
    pytest.mark.from_kubernetes("1.35"),
    pytest.mark.timeout(1200),
]

CLUSTER = twins.CLUSTER
COLLECTING = 14
"""The free space at which a kubelet collects images. These evict only below 5 %."""


def test_a_collection_opens_a_private_image_in_use_to_all_pods_with_and_without_the_mirror(cluster):
    """This is the kubelet's own fault. Remove it from docs/private-images.md once this test fails."""
    group, pods = Group(cluster, kubelet_flags=["eviction-hard=imagefs.available<5%"]), Pods(cluster)
    nodes = [one.node for one in group.nodes]
    with pull_secrets(cluster), running(cluster, group):
        install_with_helm(cluster, group)
        image = push(cluster, "team/in-use", 847)
        pods.wait_running(*(pods.start(image, node, "right", namespace="shop") for node in nodes))
        pods.assert_refused(*(pods.start(image, node) for node in nodes))

        group.leave_free(COLLECTING)
        wait_collected = begin_collection(group)
        wait_collected()

        pods.wait_running(*(pods.start(image, node) for node in nodes))
