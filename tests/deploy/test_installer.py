"""The installer's decisions. tests/kube/test_quick_start.py runs it against a cluster."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from deploy.node_objects import member, node
from deploy.rendered import check_rendered, named
from deploy.variants import VARIANTS
from installer import check
from installer.__main__ import install
from installer.check import fails_only_on, print_next_steps
from installer.cluster import Cluster
from installer.image import merge_archives, parse_repository
from installer.imports import import_advice
from installer.nodes import (
    CONTROL_PLANE_LABEL,
    PLATFORMS,
    detect_platform,
    selected_nodes,
    supported_nodes,
)
from installer.pods import failures
from installer.release import render_mirror
from installer.trial import trial_node
from installer.values import detect_values, seed_hint_values, without_empty_sections
from kubelab.archives import program_image, write_archive

ROOT = Path(__file__).resolve().parents[2]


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
        ("k0s", node("v1.35.1+k0s")),
        ("aks", node(metadata={"labels": {"kubernetes.azure.com/cluster": "MC_shop"}})),
        ("talos", node(image="Talos (v1.12.0)")),
        ("microk8s", node(metadata={"labels": {"microk8s.io/cluster": "true"}})),
    ],
)
def test_the_platform_is_detected(platform, given):
    assert detect_platform([given, given]) == platform
    assert platform in PLATFORMS


@pytest.mark.parametrize(
    ("zones", "values"), [("a", {}), ("aa", {}), (["a", None], {}), ("aab", {"zoneFromNode": True})]
)
def test_several_zones_turn_zone_from_node_on(zones, values):
    nodes = [node(metadata=zone and {"labels": {"topology.kubernetes.io/zone": zone}}) for zone in zones]

    assert detect_values(nodes) == values


def test_mixed_platforms_are_not_guessed():
    with pytest.raises(click.UsageError, match="--platform"):
        detect_platform([node(), node(image="Talos (v1.12.0)")])


def test_nodes_that_cannot_run_the_mirror_do_not_count(capsys):
    others = [
        node(operatingSystem="windows"),
        node(architecture="s390x"),
        node(containerRuntimeVersion="cri-o://1.35"),
    ]

    assert supported_nodes([*others, node()]) == [node()]
    assert capsys.readouterr().err.count("nodeSelector") == 2
    with pytest.raises(click.ClickException, match="no node runs containerd"):
        supported_nodes(others)


@pytest.mark.parametrize(
    "given", ["registry.lab:5000", "registry.lab:5000/", "registry.lab:5000/spegel-gossip"]
)
def test_a_registry_alone_gets_the_default_repository(given):
    assert parse_repository(given) == "registry.lab:5000/spegel-gossip"


@pytest.mark.parametrize(
    "given", ["team/mirror", "https://registry.lab/a", "registry.lab/a:v1", "registry.lab/a,b=c", ""]
)
def test_an_invalid_repository_is_rejected_before_anything_runs(given):
    result = CliRunner().invoke(install, [given], env={"PATH": ""})

    assert result.exit_code == 2
    assert "REPOSITORY" in result.output


def test_an_unreachable_node_is_named(capsys):
    assert supported_nodes([node(ready="Unknown")])
    assert "n1 is not ready" in capsys.readouterr().err


def test_the_step_for_an_air_gap_is_named_only_if_an_import_needs_a_policy():
    pulled, imported = {"name": "a.test/web:v1"}, {"name": "a.test/app:v1", "needs_policy": True}
    assert import_advice({"images": [pulled]}) == []

    first, *_, resolve, tag = import_advice({"images": [pulled, imported]})

    assert first.endswith(": a.test/app:v1")
    assert shlex.split(resolve) == ["--set-json", 'spegelGossip.resolvePolicies=[".*=cluster"]']
    assert shlex.split(tag) == ["--set-json", 'spegelGossip.tagPolicies=[":latest$=cluster"]']


def test_the_last_lines_install_the_plugin_and_keep_the_chosen_context(capsys, monkeypatch):
    monkeypatch.setenv("PATH", "")

    print_next_steps("my lab")

    lines = [shlex.split(line) for line in capsys.readouterr().out.splitlines() if line[0] == " "]
    assert Path(lines[0][-1], "pyproject.toml").exists()
    assert lines[1] == ["kubectl", "spegel-gossip", "doctor", "--context", "my lab"]


@pytest.mark.parametrize(
    ("present", "missing"), [("", "kubectl and helm"), ("kubectl", "helm"), ("helm", "kubectl")]
)
def test_missing_tools_are_named_before_any_other_program_runs(tmp_path, present, missing):
    for name in present.split():
        (tmp_path / name).touch(0o755)
    argv = [ROOT / "scripts" / "install", "registry.lab/mirror"]

    done = subprocess.run(argv, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stderr) == (1, f"Error: not found in PATH: install {missing}\n")


def test_two_architectures_become_one_complete_image(tmp_path):
    images = {name: program_image(Path(__file__), note=name) for name in ("amd64", "arm64")}
    for name, image in images.items():
        write_archive(image, tmp_path / name, "registry.lab/mirror:1")

    digest = merge_archives({name: tmp_path / name for name in images}, tmp_path / "layout")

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


def test_the_help_needs_no_environment_and_lists_every_option(tmp_path):
    script = shutil.copy(ROOT / "scripts" / "install", tmp_path)

    printed = subprocess.run([script, "a", "--help"], capture_output=True, text=True, check=True).stdout

    options = {name for option in install.params for name in option.opts if name.startswith("-")}
    assert set(re.findall(r"(?<= )--?[a-z][a-z-]*", printed)) == options | {"-h", "--help"}


def test_only_selected_real_nodes_get_a_mirror():
    canary, other, fargate = (
        node(metadata={"labels": labels})
        for labels in ({"a": "b"}, {"a": "c"}, {"a": "b", "eks.amazonaws.com/compute-type": "fargate"})
    )

    assert selected_nodes([canary, other, fargate], {"a": "b"}) == [canary]


def test_seed_hints_are_ready_nodes_that_are_likely_to_stay():
    server = member(9, {CONTROL_PLANE_LABEL: "true"})
    nodes = [*map(member, range(8, 1, -1)), member(1, ready="False"), server]

    assert seed_hint_values(nodes, {})["discovery"]["seedHints"] == [
        f"10.0.0.{n}" for n in (9, 2, 3, 4, 5, 6)
    ]


def test_only_the_installers_own_hints_are_replaced_and_only_when_a_node_is_gone():
    stored = seed_hint_values([member(1), member(2)], {})

    assert seed_hint_values([member(1, ready="False"), member(2), member(3)], stored) == {}
    assert seed_hint_values([member(2)], stored)["discovery"]["seedHints"] == ["10.0.0.2"]
    for users in ([], ["192.0.2.1"]):
        assert seed_hint_values([member(2)], stored | {"discovery": {"seedHints": users}}) == {}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_an_empty_section_keeps_the_platforms_values(render, tmp_path, encoding):
    file, k3s = tmp_path / "values.yaml", f"--values={PLATFORMS['k3s']}"
    file.write_text("spegelGossip:\ncluster:\n  key:\nresources:\nzone: '1e3'\n", encoding)

    given = without_empty_sections(file, tmp_path / "copy.yaml")

    assert render(k3s, f"--values={given}") == render(k3s, "--set=resources=null", "--set-string=zone=1e3")


def test_a_misspelt_value_does_not_hide_the_charts_advice(helm, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(helm("version").args[0]).parent))
    chart = [str(ROOT / "deploy" / "chart"), "--set=tolerashuns=1,spegel.appendMirrors=true"]

    with pytest.raises(click.ClickException, match=r"(?s)tolerashuns.*appendMirrors: remove it"):
        render_mirror(Cluster("", "", "images"), chart)


@pytest.mark.parametrize(
    ("check", "where", "about", "is_excused"),
    [
        ("members", ["n1", "n2"], ["n3"], True),
        ("joined", ["10.0.0.3:21501"], [], True),
        ("joined", ["10.0.0.2:21501", "n3"], [], False),
        ("members", ["n1"], [], False),
        ("pull", ["n1"], [], False),
        ("peer-tcp", ["n3"], ["n1"], True),
    ],
)
def test_a_dead_node_excuses_only_its_own_failures(check, where, about, is_excused):
    pods = [{"spec": {"nodeName": f"n{n}"}, "status": {"podIPs": [{"ip": f"10.0.0.{n}"}]}} for n in (1, 2, 3)]
    report = {"findings": [{"check": check, "level": "fail", "nodes": where, "about": about}]}

    assert fails_only_on(report, [member(3)], pods) == is_excused


def test_a_dead_node_is_excused_although_its_pod_was_never_scheduled():
    terms = {"nodeSelectorTerms": [{"matchFields": [{"values": ["n2"]}]}]}
    pending = {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}}
    pods = [{"spec": spec, "status": {}} for spec in ({"nodeName": "n1"}, pending)]
    failures = {"seeds": "n1", "joined": "10.0.0.2:21501"}
    findings = [
        {"check": check, "level": "fail", "nodes": [at], "about": []} for check, at in failures.items()
    ]

    assert fails_only_on({"findings": findings}, [member(2)], pods)


@pytest.mark.parametrize(("failing", "passes"), [(["n3", "10.0.0.4:21501"], True), (["n2", "n3"], False)])
def test_nodes_that_join_during_the_last_check_are_left_out(monkeypatch, failing, passes):
    nodes = [member(1), member(2)]

    def items(_, kind, *__):
        pods = [node() | {"spec": {"nodeName": one["metadata"]["name"]}} for one in nodes]
        return list(nodes) if kind == "nodes" else pods

    def doctor(*_):
        nodes.extend([member(3), member(4)])
        return {"findings": [{"check": "joined", "level": "fail", "nodes": failing, "about": []}]}

    monkeypatch.setattr(Cluster, "items", items)
    monkeypatch.setattr(Cluster, "helm_argv", lambda *_: ["false"])
    monkeypatch.setattr(Cluster, "kubectl", lambda *_, **__: "")
    monkeypatch.setattr(check, "doctor", doctor)
    monkeypatch.setattr(check, "CHECK_TIMEOUT", 0)
    monkeypatch.setattr(check, "_test_pod_obstacle", lambda *_: "")
    monkeypatch.setattr(check, "print_admission_warnings", lambda *_: None)

    with nullcontext() if passes else pytest.raises(click.ClickException, match="a check failed"):
        check.check_release(Cluster("", "", ""))


WITHOUT_LINUX = """
import fcntl, os, re, socket, trio
linux = "splice|pipe2|eventfd|memfd|posix_f|rwf_|o_path|o_tmpfile|sched_|f_.etpipe|tcp_info|so_peercred"
for module in (fcntl, os, socket):
    for name in filter(re.compile(linux, re.IGNORECASE).match, dir(module)):
        delattr(module, name)
import installer.__main__, spegel_gossip.cli.main, spegel_gossip.cli.pull_push
"""


def test_the_installer_loads_without_the_system_calls_of_linux():
    subprocess.run(
        [sys.executable, "-c", WITHOUT_LINUX], env={"PYTHONPATH": f"{ROOT}/deploy:{ROOT}/plugin"}, check=True
    )


@pytest.mark.parametrize(
    ("operator", "values", "chosen"),
    [("In", ["1"], "n1"), ("Exists", [], "n2"), ("DoesNotExist", [], "n3"), ("Gt", ["2"], "n4")],
)
def test_the_trial_takes_a_node_that_will_get_a_mirror(render, operator, values, chosen):
    taint = {"key": "gpu", "effect": "NoSchedule"}
    nodes = [member(1, {"gpus": "1"}), member(2, {"gpus": "2"}), member(3), member(4, {"gpus": "4"}, [taint])]
    terms = [{"matchExpressions": [{"key": "gpus", "operator": operator, "values": values}]}]
    key = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms"
    mirror = named(render("--set-json", f"{key}={json.dumps(terms)}"), "DaemonSet")["spec"]["template"]

    assert trial_node(nodes, mirror)["metadata"]["name"] == chosen


UNKNOWN_LEVEL = "extraEnv[0].name=LEVEL,extraEnv[0].valueFrom.secretKeyRef.name=a"


@pytest.mark.parametrize(
    "arguments",
    [
        VARIANTS["everything"],
        VARIANTS["pod network"],
        ["--set=spegelGossip.registryFilters[0]=^(?!corp).*$"],
        ["--set=spegelGossip.extraArgs[0]=--config=/only/in/the/pod.toml"],
        [f"--set={UNKNOWN_LEVEL},spegelGossip.extraArgs[0]=--log-level=$(LEVEL)"],
    ],
)
def test_settings_that_the_mirror_may_accept_are_not_refused(render, arguments):
    check_rendered(render, *arguments)


@pytest.mark.parametrize(
    ("values", "named_in_error"),
    [
        ("spegelGossip.registryFilters[0]=corp(", "--registry-filter"),
        (f"{UNKNOWN_LEVEL},spegelGossip.extraArgs[0]=--no-such-flag", "--no-such-flag"),
        ("extraEnv[0].name=SPEGEL_GOSSIP_MAX_UPLOADS,extraEnv[0].value=many", "--max-uploads"),
    ],
)
def test_settings_that_the_mirror_would_refuse_are_refused_first(render, values, named_in_error):
    with pytest.raises(click.UsageError, match=named_in_error):
        check_rendered(render, "--set", values)


CRASHED = {"terminated": {"exitCode": 137, "reason": "OOMKilled", "message": "last words\n"}}


@pytest.mark.parametrize(
    ("status", "reasons"),
    [
        ({"state": {"waiting": {"reason": "PodInitializing"}}}, []),
        ({"state": {"terminated": {"exitCode": 0, "reason": "Completed"}}}, []),
        ({"state": {"running": {}}, "lastState": CRASHED}, []),
        (
            {"state": {"waiting": {"reason": "ErrImagePull", "message": "401"}}},
            ["cannot start: ErrImagePull: 401"],
        ),
        (
            {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": CRASHED},
            ["exited with 137 (OOMKilled)\n  last words"],
        ),
    ],
)
def test_a_failing_container_is_told_from_a_starting_one(status, reasons):
    pod = {
        "metadata": {"name": "p"},
        "spec": {},
        "status": {"initContainerStatuses": [{"name": "c", **status}]},
    }

    assert [failure.reason for failure in failures([pod])] == reasons


UNREACHABLE_KUBECTL = """#!/bin/sh
if [ "$1" = config ]; then
    echo '{"contexts": [{"name": "staging"}], "clusters": [{"cluster": {"server": "https://old.example"}}]}'
else
    printf 'E1226 memcache.go:265] Unhandled Error\\nUnable to connect to the server\\n' >&2
    exit 1
fi
"""


def test_a_cluster_that_does_not_respond_is_named_without_kubectls_log(tmp_path):
    for name in ("kubectl", "helm"):
        (tmp_path / name).write_text(UNREACHABLE_KUBECTL)
        (tmp_path / name).chmod(0o755)

    result = CliRunner().invoke(install, ["registry.lab/mirror"], env={"PATH": str(tmp_path)})

    assert result.exit_code == 1
    assert "context staging (cluster https://old.example): Unable to connect" in result.stderr
    assert "memcache" not in result.output
