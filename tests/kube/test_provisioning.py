"""A node that is provisioned again while its mirror runs."""

import pytest

from kube.release import ROLLED_OUT_TIMEOUT
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB
from lab.process import wait_until

pytestmark = pytest.mark.matrix


def test_the_kubelet_restarts_a_mirror_whose_hosts_directory_was_replaced(cluster, release):
    holder, node, _ = cluster.nodes
    before, hosts = node.hosts_files(), str(node.runtime.hosts)

    node.machine.run("rm", "-rf", hosts)
    node.machine.run("mkdir", hosts)

    wait_until(lambda: release.restarts() == 1, what="the mirror to restart", timeout=ROLLED_OUT_TIMEOUT)
    release.wait_ready(len(cluster.nodes))
    assert node.hosts_files().keys() == before.keys()  # each file has the new mirror's certificate
    image = program_image(program("pause"), layers={840: MIB})
    reference = cluster.push(image, "team/provisioned", "v1")
    holder.pull(reference)
    release.wait_holder(node, reference, holder.name)
    node.pull(reference)
    assert {one.client for one in cluster.registry.requests() if one.is_blob} == {holder.address}
    assert release.restarts() == 1
