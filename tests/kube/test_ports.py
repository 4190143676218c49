"""The mirror beside programs that want its default port, as PyTorch does."""

import pytest

from kube.objects import scheduled_pod
from kube.release import IMAGE, Release
from kubelab.runtime import PAUSE_IMAGE
from lab.node import MIRROR_PORT

pytestmark = pytest.mark.matrix


@pytest.fixture(scope="module")
def installed(cluster):
    """A release that is installed while a training job declares the port on the last node."""
    node, release = cluster.nodes[-1], Release(cluster, IMAGE)
    training = scheduled_pod("training", PAUSE_IMAGE, labels={"kubernetes.io/hostname": node.name})
    training["spec"]["hostNetwork"] = True
    training["spec"]["containers"][0]["ports"] = [{"containerPort": MIRROR_PORT}]
    cluster.registry.start()
    cluster.apply(training)
    release.wait_running("training")
    release.install()
    yield release
    cluster.kubectl("delete", "pod/training", "--ignore-not-found")
    release.uninstall()
    assert release.changed_nodes() == []
    release.wait_gone()


def test_a_pod_that_declares_the_port_is_not_preempted(cluster, release):
    assert cluster.get("pod", "training")["status"]["phase"] == "Running"
