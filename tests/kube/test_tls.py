"""The manual's recipe for TLS between nodes."""

import pytest

from kube.documents import code_block
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB

pytestmark = pytest.mark.matrix

PAGE = "docs/tasks/keys.md"


def test_layers_come_from_peers_after_an_upgrade_to_tls(cluster, release):
    first, second, *_ = cluster.nodes
    values = cluster.directory / "tls.yaml"
    values.write_text(code_block(PAGE, "--peer-tls-cert", language="yaml"))
    cluster.shell(code_block(PAGE, "openssl req"))
    release.begin_upgrade("updateStrategy.rollingUpdate.maxUnavailable=100%", file=values)
    release.wait_ready(len(cluster.nodes))
    reference = cluster.push(program_image(program("pause"), layers={81: MIB}), "team/tls", "v1")
    cluster.registry.forget()
    first.pull(reference)
    release.wait_holder(second, reference, first.name)

    second.pull(reference)

    assert all("--peer-tls-ca" in str(pod["spec"]) for pod in release.pods().values())
    assert {one.client for one in cluster.registry.requests() if one.is_blob} == {first.address}
