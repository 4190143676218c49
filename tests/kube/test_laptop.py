"""The manual's steps for a laptop, on nodes that load the image as kind, k3d and minikube do."""

from pathlib import Path

import pytest

from kube.documents import code_block
from kube.release import IMAGE, Release
from kubelab.archives import program_image
from kubelab.node import PULL_TIMEOUT
from kubelab.programs import program
from lab.built import image_archive
from lab.images import MIB

pytestmark = pytest.mark.matrix

IMPORT_FLAGS = {"kind": ("--all-platforms", "--digests"), "k3d": ("--all-platforms",), "minikube": ()}
ARCHIVE = Path("/opt/mirror.tar")


def test_mirrors_from_a_loaded_archive_share_a_pull(new_cluster):
    with new_cluster(nodes=len(IMPORT_FLAGS)) as cluster:
        for node, flags in zip(cluster.nodes, IMPORT_FLAGS.values(), strict=True):
            node.machine.copy(image_archive(), ARCHIVE)
            node.ctr("images", "import", *flags, str(ARCHIVE), timeout=PULL_TIMEOUT)
        install = code_block("docs/platforms.md", "kubeadm.yaml --set image.pullPolicy=Never")
        cluster.shell(install.replace("kubeadm.yaml", cluster.values_file))
        release = Release(cluster, IMAGE)
        release.wait_ready(len(cluster.nodes))
        image = program_image(program("pause"), layers={831: 32 * MIB})
        reference = cluster.push(image, "library/nginx", "latest")
        cluster.registry.namespace.limit_bandwidth(50)

        release.command(cluster.server, "prefetch", reference)

        release.assert_sent_once(image)
