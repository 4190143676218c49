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


def contents(node):
    snapshots = node.containerd.ctr("snapshots", "ls")
    return node.containerd.images(), node.containerd.digests(), snapshots


def test_images_that_a_pull_would_download_or_unpack_are_left_alone(running_lab, node):
    containerd, registry = node.containerd, running_lab.registry
    for seed, name in enumerate(("discarded", "kept", "foreign"), start=10):
        image = images.index(seed) if name == "foreign" else images.image(seed, [0, 0])
        reference = registry.push(image, f"team/{name}", None)
        how = ["--platform=linux/arm64"] if name == "foreign" else ["--snapshotter=native"]
        containerd.pull(reference, local=True, arguments=how)
        if name == "discarded":
            containerd.ctr("content", "rm", *(layer.digest for layer in image.blobs[1:]))
    containerd.collect_garbage()
    before = contents(node)
    registry.forget()

    level, _ = proof(node.cli_json("doctor", "--pull"))

    assert {one.method for one in registry.requests() if one.status < 400} == {"HEAD"}
    assert (level, contents(node)) == ("ok", before)


def test_an_image_that_is_removed_during_its_test_pull_is_not_downloaded(running_lab, node, monkeypatch):
    tokens = running_lab.registry.tokens
    monkeypatch.setattr(tokens, "rule", lambda *_: node.containerd.remove(*node.containerd.images()))

    level, summary = proof(node.cli_json("doctor", "--pull"))

    assert (level, "stopped before a download" in summary) == ("warn", True), summary
    assert (node.containerd.images(), running_lab.registry.blob_bytes()) == ([], 0)


@pytest.mark.two_ways
@pytest.mark.differs_by_version
def test_the_refusal_of_an_image_verifier_is_not_blamed_on_the_mirror(node, tmp_path, monkeypatch):
    (tmp_path / "refuse").write_text("#!/bin/sh\necho failed to resolve the signature\nexit 1\n")
    (tmp_path / "refuse").chmod(0o755)
    verifier = f'[plugins."io.containerd.image-verifier.v1.bindir"]\n  bin_dir = "{tmp_path}"\n'
    with monkeypatch.context() as patch:
        patch.setattr(node.containerd, "more_config", verifier)
        kubelet.enable_cri([node])
    node.restart()
    try:
        assert "image verifier" in kubelet.pull(node, "registry.lab/team/present:v1").error

        level, summary = proof(node.cli_json("doctor", "--pull"))
    finally:
        kubelet.enable_cri([node])
        node.restart()

    assert (level, summary.endswith("for _default and registry.lab")) == ("ok", True), summary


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

    node.containerd.kill()
    node.wait_containerd(is_connected=False)
    kubelet.enable_cri([node])
    node.wait_containerd(is_connected=True)
    assert proof(json.loads(failure.value.output))[0] == "fail"
    wait_until(lambda: proof(node.cli_json("doctor", "--pull"))[0] == "ok", what="the finding to end")


@pytest.mark.matrix
def test_a_paused_mirror_is_proven_once_it_is_resumed(node):
    node.cli("pause")
    assert proof(node.cli_json("doctor", "--pull")) == ("warn", "not proven, because the mirror is paused")

    node.cli("resume")

    wait_until(lambda: proof(node.cli_json("doctor", "--pull"))[0] == "ok", what="the finding to end")
