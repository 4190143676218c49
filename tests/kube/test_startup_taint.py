"""New nodes that register with the startup taint."""

import json
from types import SimpleNamespace

import pytest
import yaml

from kube.documents import code_block
from kube.objects import scheduled_pod
from kube.release import NAME, NAMESPACE, ROLLED_OUT_TIMEOUT
from kubelab.archives import program_image
from kubelab.cluster import holds_yet
from kubelab.programs import program
from lab.images import MIB
from lab.node import PEER_PORT
from lab.process import CommandError, wait_until
from spegel_gossip.cli.untaint import DEFAULT_TAINT

pytestmark = pytest.mark.matrix

VALUES = ("startupTaint.enabled=true", "updateStrategy.rollingUpdate.maxUnavailable=100%")
TAINT = f"{DEFAULT_TAINT}=true:NoSchedule"


def taint_keys(cluster, node):
    return [one["key"] for one in cluster.get("node", node.name)["spec"].get("taints", [])]


def wait_untainted(cluster, node):
    wait_until(
        lambda: holds_yet(lambda: DEFAULT_TAINT not in taint_keys(cluster, node)),
        what="the taint to go",
        timeout=ROLLED_OUT_TIMEOUT,
    )


def log_of(cluster, release, node, container):
    pod = release.pods()[node.name]["metadata"]["name"]
    return cluster.kubectl("logs", "-n", NAMESPACE, pod, "-c", container)


def test_the_first_workload_of_a_new_node_comes_from_its_peers(cluster, release, request):
    image = program_image(program("pause"), layers={81: 4 * MIB})
    reference = cluster.push(image, "team/pending", "v1")
    cluster.nodes[0].pull(reference)
    cluster.apply(scheduled_pod("pending", reference, labels={"pool": "new"}))
    cluster.registry.forget()

    taints = yaml.safe_load(code_block("docs/tasks/new-nodes.md", "node-taint:", language="yaml"))[
        "node-taint"
    ]
    (new,) = cluster.add_nodes(labels=["pool=new"], taints=[*taints, "other=true:PreferNoSchedule"])
    request.addfinalizer(lambda: cluster.remove_node(new))
    release.wait_running("pending")

    assert cluster.registry.blob_bytes(image) == 0
    assert taint_keys(cluster, new) == ["other"]
    assert "not ready" not in log_of(cluster, release, new, "untaint")
    assert release.restarts() == 0
    cluster.kubectl("delete", "pod/pending")

    cluster.kubectl("taint", "node", new.name, TAINT)
    wait_untainted(cluster, new)


@pytest.mark.parametrize(
    "patch",
    [
        {"metadata": {"labels": {"a": "b"}}},
        {"metadata": {"annotations": {"a": "b"}}},
        {"spec": {"unschedulable": True}},
        {"spec": {"taints": [{"key": DEFAULT_TAINT, "effect": "NoExecute"}]}},
    ],
)
def test_the_account_can_change_nothing_else_on_a_node(cluster, release, patch):
    account = f"--as=system:serviceaccount:{NAMESPACE}:{NAME}"

    with pytest.raises(CommandError, match="may only remove its startup taint"):
        cluster.kubectl(
            account, "patch", "node", cluster.nodes[0].name, "--dry-run=server", "-p", json.dumps(patch)
        )


def test_other_nodes_remove_the_taint_of_a_node_whose_pod_never_starts(cluster, release, request):
    release.begin_upgrade("startupTaint.timeoutSeconds=20")
    release.wait_upgraded()
    cluster.registry.stop()

    (new,) = cluster.add_nodes(taints=[TAINT])
    request.addfinalizer(lambda: cluster.remove_node(new))

    wait_untainted(cluster, new)
    assert release.pods()[new.name]["status"]["phase"] == "Pending"
    logs = (log_of(cluster, release, node, "mirror") for node in cluster.nodes if node is not new)
    assert any("removed an overdue startup taint" in log for log in logs)

    cluster.kubectl("taint", "node", new.name, TAINT)
    wait_untainted(cluster, new)


def test_mirrors_whose_static_seed_is_gone_still_remove_an_overdue_taint(cluster, release, request):
    # The workstation runs no mirror, and the closed port hides the saved members.
    for node in cluster.nodes:
        node.namespace.black_hole(port=PEER_PORT)
    seeds = f"discovery.seeds={{{cluster.workstation.address}}}"
    release.begin_upgrade("startupTaint.timeoutSeconds=20", "discovery.kind=static", seeds)
    request.addfinalizer(lambda: release.begin_upgrade("discovery.kind=dns"))
    release.wait_upgraded()
    assert [release.alive(node) for node in cluster.nodes] == [1] * len(cluster.nodes)
    taint = {"key": DEFAULT_TAINT, "effect": "NoSchedule"}

    cluster.apply(
        {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "bare"}, "spec": {"taints": [taint]}}
    )
    request.addfinalizer(lambda: cluster.kubectl("delete", "node", "bare"))

    wait_untainted(cluster, SimpleNamespace(name="bare"))


def test_the_sidecar_removes_the_taint_after_the_timeout_when_all_mirrors_keep_crashing(cluster, release):
    node = cluster.nodes[-1]
    release.begin_upgrade("startupTaint.timeoutSeconds=20", "spegelGossip.extraArgs={--no-such-flag}")
    wait_until(lambda: not any(map(release.alive, cluster.nodes)), what="all mirrors to stop")

    cluster.kubectl("taint", "node", node.name, TAINT)

    wait_untainted(cluster, node)
    assert "not ready after 20 s" in log_of(cluster, release, node, "untaint")
