"""The installer up to its last Helm command, with the real chart and a fake cluster."""

import json
import shlex
import sys

import pytest
from click.testing import CliRunner

from deploy.node_objects import member
from fakes import kubectl
from fakes.kube_objects import kubelet
from installer import __main__ as main
from installer.cluster import Cluster
from installer.disk import LONGHORN_API, RAISED_FLOOR
from installer.release import mirror_of, render_release

NAMED = {"cluster": {"name": "mine"}}


def stored(floor, raised=None):
    annotations = {RAISED_FLOOR: raised} if raised else {}
    return NAMED | {"spegelGossip": {"minFreeSpace": floor}, "daemonsetAnnotations": annotations}


@pytest.fixture
def upgrade(helm, tmp_path, monkeypatch):
    """Return a function that gives the floor, the annotation and the output of an upgrade."""
    program = tmp_path / "kubectl"
    program.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-IS", kubectl.__file__])} "$@"\n')
    program.chmod(0o755)
    (tmp_path / "helm").symlink_to(helm("version").args[0])
    cluster, charts = Cluster("prod", "https://prod.test:6443", ""), []

    def roll_out(cluster, chart, _, **__):
        charts.append(render_release(cluster, chart))
        sys.exit(0)

    monkeypatch.setattr(Cluster, "from_kubeconfig", lambda *_, **__: cluster)
    monkeypatch.setattr(Cluster, "kubectl", lambda *_, **__: "{}")
    monkeypatch.setattr(main, "lay_out", lambda *_: "tag")
    monkeypatch.setattr(main, "deliver", lambda *_, **__: set())
    monkeypatch.setattr(main, "try_new_port", lambda *_, **__: None)
    monkeypatch.setattr(main, "roll_out", roll_out)

    def run(threshold, installed, *options, collects_from=85, **facts):
        monkeypatch.setattr(main, "installed_values", lambda _: installed)
        facts |= {
            "nodes": [member(1), member(2)],
            "kubelets": {
                "n1": kubelet({}),
                "n2": kubelet({"nodefs.available": threshold}, imageGCHighThresholdPercent=collects_from),
            },
        }
        (tmp_path / "cluster.json").write_text(json.dumps(facts))
        environment = {"PATH": str(tmp_path), "FAKE_CLUSTER": str(tmp_path / "cluster.json"), "KUBERC": "off"}
        result = CliRunner().invoke(main.install, ["registry.lab/a", *options], env=environment)
        assert result.exit_code == 0, (result.output, result.exception)
        daemonset = next(one for one in charts[-1] if one["kind"] == "DaemonSet")
        flags = dict(
            one.partition("=")[::2] for one in daemonset["spec"]["template"]["spec"]["containers"][0]["args"]
        )
        raised = daemonset["metadata"].get("annotations", {}).get(RAISED_FLOOR)
        return flags.get("--min-free-space"), raised, result.output

    return run


@pytest.mark.parametrize(
    ("threshold", "installed", "setting", "floor", "raised", "says"),
    [
        ("10%", NAMED, "", None, None, ""),
        ("20%", NAMED, "", "21%", "21%", "==> raising"),
        ("20%", NAMED, "spegelGossip.keepLayers=false", None, None, ""),
        ("20%", NAMED, r"nodeSelector.kubernetes\.io/hostname=n1", None, None, ""),
        ("20%", NAMED, "spegelGossip.extraArgs={--min-free-space,5GiB}", "", None, "warning: with"),
        ("20%", stored("18%"), "", "18%", None, "warning: with"),
        ("30%", stored("21%", raised="21%"), "", "31%", "31%", "==> raising"),
        ("10%", stored("21%", raised="21%"), "", "21%", "21%", ""),
        ("10%", stored("21%", raised="21%"), "spegelGossip.minFreeSpace=null", None, None, ""),
        ("30%", stored("21%", raised="21%"), "spegelGossip.minFreeSpace=21%", "21%", None, "warning: with"),
        ("30%", stored("25%", raised="21%"), "", "25%", None, "warning: with"),
    ],
)
def test_the_installer_raises_only_its_own_floor_and_lowers_none(
    upgrade, *, threshold, installed, setting, floor, raised, says
):
    *result, output = upgrade(threshold, installed, *[f"--set={setting}"] * bool(setting))

    assert result == [floor, raised]
    assert [line[: len(says)] for line in output.splitlines() if "minFreeSpace" in line] == [says] * bool(
        says
    )


@pytest.mark.parametrize(
    ("options", "warnings"),
    [
        (["--platform=talos"], 1),
        (["--platform=k3s"], 0),
        (["--platform=k3s", "--set=spegelGossip.minCopies=2"], 2),
    ],
)
def test_the_installer_only_warns_of_an_early_image_collection(upgrade, options, warnings):
    floor, _, output = upgrade("10%", NAMED, *options, collects_from=55)

    assert floor is None
    assert output.count("minFreeSpace to 47%") == warnings


@pytest.mark.parametrize(
    ("threshold", "installed", "floor"),
    [
        ("10%", NAMED, "26%"),
        ("20%", NAMED, "26%"),
        ("30%", NAMED, "31%"),
        ("20%", stored("21%", raised="21%"), "26%"),
        ("10%", stored("31%", raised="31%"), "31%"),
        ("10%", stored("18%"), "18%"),
    ],
)
def test_the_installers_floor_leaves_longhorn_its_room(upgrade, threshold, installed, floor):
    assert upgrade(threshold, installed, apis=[LONGHORN_API])[0] == floor


@pytest.mark.parametrize(
    ("values", "floors"),
    [
        ({}, ["26%"]),
        ({"spegelGossip": None}, ["26%"]),
        (stored("21%", raised="21%"), ["26%"]),
        (stored("31%", raised="31%"), ["31%"]),
        (stored("11%"), ["11%"]),
        (stored("11%", raised="21%"), ["11%"]),
        (stored(0), ["0"]),
        ({"spegelGossip": {"extraArgs": ["--min-free-space=5%"]}}, ["5%"]),
        ({"spegelGossip": {"extraArgs": ["--config", "/etc/mirror.toml"]}}, []),
        ({"extraEnv": [{"name": "SPEGEL_GOSSIP_MIN_FREE_SPACE", "value": "40%"}]}, []),
        ({"extraEnv": [{"name": "SPEGEL_GOSSIP_CONFIG", "value": "/etc/mirror.toml"}]}, []),
    ],
)
def test_the_chart_leaves_longhorn_its_room_unless_the_operator_has_set_a_floor(
    render, tmp_path, values, floors
):
    (file := tmp_path / "values.yaml").write_text(json.dumps(values))

    mirror = mirror_of(render(f"--values={file}", f"--api-versions={LONGHORN_API}"))

    flags = (one.partition("=") for one in mirror["spec"]["containers"][0]["args"])
    assert [value for name, _, value in flags if name == "--min-free-space"] == floors


def test_without_the_right_the_installer_says_what_it_assumed(upgrade):
    floor, _, output = upgrade("20%", NAMED, rights=[["nodes", ""], ["namespaces", ""]])

    assert floor is None
    assert "below 15% free disk space on n1 and n2" in output
    assert "get nodes/proxy" in output


@pytest.mark.parametrize(
    "flag", ["--set-string={}=30%", '--set-json={}="30%"', "--set-literal={}=30%", "--set-file={}={}"]
)
def test_helms_other_flags_set_values_too(upgrade, tmp_path, flag):
    (tmp_path / "floor").write_text("30%")

    given = flag.format("spegelGossip.minFreeSpace", tmp_path / "floor")

    assert upgrade("20%", NAMED, given)[:2] == ("30%", None)
