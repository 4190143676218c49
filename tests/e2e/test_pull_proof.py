"""`doctor --pull` tells a node that reaches its registry from an air-gapped one and from a broken one."""

import json
from pathlib import Path

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.process import CommandError, wait_until

CONTAINERD_VERSIONS = BOTH
IS_STOCK = True
NODES = 1


@pytest.fixture
def node(running_lab):
    (node,) = running_lab.nodes
    reference = running_lab.registry.push(images.image(1, [0]), "team/present", "v1")
    assert kubelet.pull(node, reference).error == ""
    node.wait_holders(reference, node.name)
    running_lab.registry.forget()
    return node


def proof(report):
    (finding,) = [one for one in report["findings"] if one["check"] == "pull"]
    return finding["level"], finding["summary"]


def test_a_working_node_is_proven_without_a_download(running_lab, node):
    before = node.containerd.images()

    level, summary = proof(node.cli_json("doctor", "--pull"))

    assert (level, summary.endswith("for _default and registry.lab")) == ("ok", True), summary
    assert {one.method for one in running_lab.registry.requests() if one.status == 200} == {"HEAD"}
    assert node.containerd.images() == before


@pytest.mark.parametrize(
    "is_private", [False, pytest.param(True, marks=pytest.mark.matrix)], ids=["air-gapped", "private"]
)
def test_a_registry_that_serves_no_test_pull_is_not_proven(running_lab, node, is_private):
    running_lab.registry.start(is_private=True) if is_private else running_lab.registry.stop()

    level, summary = proof(node.cli_json("doctor", "--cluster", "--pull"))

    assert (level, summary.startswith("not proven")) == ("warn", True)
    assert ("pull secret" in summary) == is_private


def test_a_containerd_that_cannot_reach_a_working_registry_fails_the_cluster(node, tmp_path, monkeypatch):
    (tmp_path / "hosts").write_text("127.0.0.1 localhost registry.lab\n")
    with monkeypatch.context() as patch:
        patch.setitem(node.namespace.files, Path("/etc/hosts"), tmp_path / "hosts")
        kubelet.enable_cri([node])
    node.restart()

    with pytest.raises(CommandError) as failure:
        node.cli_json("doctor", "--cluster", "--pull")

    kubelet.enable_cri([node])
    assert proof(json.loads(failure.value.output))[0] == "fail"
    wait_until(lambda: proof(node.cli_json("doctor", "--pull"))[0] == "ok", what="the finding to end")


@pytest.mark.matrix
def test_a_paused_mirror_is_proven_once_it_is_resumed(node):
    node.cli("pause")
    assert proof(node.cli_json("doctor", "--pull")) == ("warn", "not proven, because the mirror is paused")

    node.cli("resume")

    wait_until(lambda: proof(node.cli_json("doctor", "--pull"))[0] == "ok", what="the finding to end")
