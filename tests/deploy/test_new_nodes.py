"""What the chart and the installer do with `startupTaint.addToNewNodes`. tests/kube runs it on a cluster."""

import json

import click
import pytest

from deploy.variants import HAS_POLICIES
from installer.cluster import Cluster
from installer.new_nodes import GROUP, check_new_nodes, print_new_nodes

CLUSTER = Cluster("staging", "https://staging.example", "images")
ON = "--set=startupTaint.addToNewNodes=true"


def policy_of(objects):
    return next(one for one in objects if one["kind"] == "MutatingAdmissionPolicy")


def test_the_value_alone_also_turns_on_the_removal(render):
    assert "--keep-running" in str(render(ON, HAS_POLICIES))


def test_the_policy_has_the_version_that_the_cluster_serves(render):
    stable = HAS_POLICIES.replace("v1beta1", "v1")

    assert policy_of(render(ON, HAS_POLICIES))["apiVersion"] == f"{GROUP}/v1beta1"
    assert policy_of(render(ON, HAS_POLICIES, stable))["apiVersion"] == f"{GROUP}/v1"
    assert policy_of(render(ON, "--kube-version=1.36.0", plain=True))["apiVersion"] == f"{GROUP}/v1"
    with pytest.raises(ValueError, match="--feature-gates=MutatingAdmissionPolicy=true"):
        render(ON)


def test_the_remover_outlasts_the_release_and_may_delete_only_itself(render):
    objects = render(ON, HAS_POLICIES)
    name = policy_of(objects)["metadata"]["name"]
    own = {one["kind"]: one for one in objects if one["metadata"]["name"] == name}

    kept = {kind for kind, one in own.items() if "keep" in one["metadata"].get("annotations", {}).values()}
    assert kept == {"Deployment", "ServiceAccount", "ClusterRole", "ClusterRoleBinding"}
    nodes, *others = own["ClusterRole"]["rules"]
    assert (nodes["resources"], "delete" in nodes["verbs"]) == (["nodes"], False)
    assert all(rule["resourceNames"] == [name] for rule in others)
    assert f"images:{name}" in str(next(one for one in objects if one["kind"] == "ValidatingAdmissionPolicy"))


@pytest.fixture
def api_server(tmp_path, monkeypatch):
    """Return a function that decides what `kubectl get --raw` prints."""
    kubectl = tmp_path / "kubectl"
    kubectl.write_text(f'#!/bin/sh\ncat "{tmp_path}/$(echo "${{2#--raw=}}" | tr / _)"\n')
    kubectl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    def describe(version="v1.35.1", *, is_served=False, gate=None):
        resources = [{"name": "mutatingadmissionpolicies"}] * is_served
        for path, document in {
            "_version": {"gitVersion": version},
            f"_apis_{GROUP}": {"versions": [{"version": "v1"}]},
            f"_apis_{GROUP}_v1": {"resources": resources},
        }.items():
            (tmp_path / path).write_text(json.dumps(document))
        if gate is not None:
            metric = f'kubernetes_feature_enabled{{name="MutatingAdmissionPolicy",stage="BETA"}} {gate}\n'
            (tmp_path / "_metrics").write_text(metric)

    return describe


@pytest.mark.parametrize(
    ("platform", "server", "advice"),
    [
        ("k3s", {}, "--feature-gates=.*node-taint: .* /etc/rancher/k3s/config.yaml"),
        ("kubeadm", {"is_served": True, "gate": 0}, "--feature-gates=.*under nodeRegistration"),
        ("kubeadm", {"version": "v1.33.9"}, "upgrade to Kubernetes 1.36"),
        ("eks", {"version": "v1.35.0-eks-1"}, "upgrade to Kubernetes 1.36.*--register-with-taints="),
    ],
)
def test_a_cluster_that_cannot_taint_is_told_both_other_ways(render, api_server, platform, server, advice):
    api_server(**server)

    with pytest.raises(click.ClickException, match=f"(?s)nothing was changed.*{advice}"):
        check_new_nodes(CLUSTER, render(ON, plain=True), platform)


@pytest.mark.parametrize("gate", [1, None], ids=["on", "metrics forbidden"])
def test_a_cluster_that_can_taint_is_accepted(render, api_server, gate):
    api_server(is_served=True, gate=gate)

    check_new_nodes(CLUSTER, render(ON, plain=True), "kubeadm")


@pytest.mark.parametrize(
    ("values", "is_served", "first", "then"),
    [
        ("addToNewNodes=true", True, "from peers, because", "addToNewNodes=false"),
        (
            "enabled=false",
            True,
            "from the registry",
            "run this again with --set startupTaint.addToNewNodes=true",
        ),
        ("enabled=true,startupTaint.key=mine", False, "only if they register", "mine=true:NoSchedule"),
    ],
)
def test_the_last_lines_say_where_first_images_come_from(
    render, api_server, capsys, values, is_served, first, then
):
    api_server(is_served=is_served)

    print_new_nodes(CLUSTER, render(f"--set=startupTaint.{values}", plain=True), "k3s")

    verdict, *_, advice = capsys.readouterr().out.splitlines()
    assert first in verdict
    assert then in advice
