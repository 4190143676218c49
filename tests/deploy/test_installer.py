"""The installer's decisions. tests/kube/test_quick_start.py runs it against a cluster."""

import json
import runpy
from pathlib import Path
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner

from kubelab.archives import program_image, write_archive

ROOT = Path(__file__).resolve().parents[2]
installer = SimpleNamespace(**runpy.run_path(str(ROOT / "scripts" / "install.py")))


def node(version="v1.35.1", image="Ubuntu 24.04", metadata=None, ready="True", **info):
    usual = {
        "operatingSystem": "linux",
        "architecture": "amd64",
        "containerRuntimeVersion": "containerd://2.2.6",
    }
    info = {"kubeletVersion": version, "osImage": image, **usual, **info}
    return {
        "metadata": {"name": "n1", **(metadata or {})},
        "status": {"nodeInfo": info, "conditions": [{"type": "Ready", "status": ready}]},
    }


@pytest.mark.parametrize(
    ("platform", "given"),
    [
        ("kubeadm", node()),
        ("k3s", node("v1.35.1+k3s1")),
        (
            "kubeadm",
            node(
                "v1.35.1+k3s1",
                metadata={"annotations": {"k3s.io/node-args": '["--container-runtime-endpoint"]'}},
            ),
        ),
        ("rke2", node("v1.35.1+rke2r1")),
        ("eks", node("v1.34.2-eks-0a1b2c3", "Amazon Linux 2023")),
        ("bottlerocket", node("v1.34.2-eks-0a1b2c3", "Bottlerocket OS 1.50.0 (aws-k8s-1.34)")),
        ("gke", node("v1.34.1-gke.100")),
        ("talos", node(image="Talos (v1.12.0)")),
        ("microk8s", node(metadata={"labels": {"microk8s.io/cluster": "true"}})),
    ],
)
def test_the_platform_is_detected(platform, given):
    assert installer.detect_platform([given, given]) == platform
    assert platform in installer.PLATFORMS


def test_mixed_platforms_are_not_guessed():
    with pytest.raises(click.UsageError, match="--platform"):
        installer.detect_platform([node(), node(image="Talos (v1.12.0)")])


def test_nodes_that_cannot_run_the_mirror_do_not_count(capsys):
    others = [
        node(operatingSystem="windows"),
        node(architecture="s390x"),
        node(containerRuntimeVersion="cri-o://1.35"),
    ]

    assert installer.supported_nodes([*others, node()]) == [node()]
    assert capsys.readouterr().err.count("nodeSelector") == 2
    with pytest.raises(click.ClickException, match="no node runs containerd"):
        installer.supported_nodes(others)


@pytest.mark.parametrize(
    "given", ["registry.lab:5000", "registry.lab:5000/", "registry.lab:5000/spegel-gossip"]
)
def test_a_registry_alone_gets_the_default_repository(given):
    assert installer.parse_repository(given) == "registry.lab:5000/spegel-gossip"


@pytest.mark.parametrize(
    "given", ["team/mirror", "https://registry.lab/a", "registry.lab/a:v1", "registry.lab/a,b=c", ""]
)
def test_an_invalid_repository_is_rejected_before_anything_runs(given):
    result = CliRunner().invoke(installer.install, [given], env={"PATH": ""})

    assert result.exit_code == 2
    assert "REPOSITORY" in result.output


def test_an_unreachable_node_is_named(capsys):
    assert installer.supported_nodes([node(ready="Unknown")])
    assert "n1 is unreachable" in capsys.readouterr().err


def test_missing_tools_are_named():
    result = CliRunner().invoke(installer.install, ["registry.lab/mirror"], env={"PATH": ""})

    assert (result.exit_code, "install kubectl and helm" in result.output) == (1, True)


def test_two_architectures_become_one_complete_image(tmp_path):
    images = {name: program_image(Path(__file__), note=name) for name in ("amd64", "arm64")}
    for name, image in images.items():
        write_archive(image, tmp_path / name, "registry.lab/mirror:1")

    digest = installer.merge_archives({name: tmp_path / name for name in images}, tmp_path / "layout")

    blobs = tmp_path / "layout" / "blobs" / "sha256"
    listed = {
        entry["platform"]["architecture"]: entry["digest"]
        for entry in json.loads((blobs / digest).read_text())["manifests"]
    }
    assert listed == {name: image.root.digest for name, image in images.items()}
    assert {f"sha256:{entry.name}" for entry in blobs.iterdir()} > {
        *images["amd64"].digests,
        *images["arm64"].digests,
    }
