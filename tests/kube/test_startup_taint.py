"""New nodes that register with the startup taint."""

import json

import pytest

from kube.objects import scheduled_pod
from kube.release import NAME, NAMESPACE
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB
from lab.process import CommandError, wait_until
from spegel_gossip.cli.untaint import DEFAULT_TAINT

pytestmark = pytest.mark.matrix

VALUES = ("startupTaint.enabled=true", "updateStrategy.rollingUpdate.maxUnavailable=100%")
TAINT = f"{DEFAULT_TAINT}=true:NoSchedule"


def taint_keys(cluster, node):
    return [one["key"] for one in cluster.get("node", node.name)["spec"].get("taints", [])]


def sidecar_log(cluster, release, node):
    return cluster.kubectl(
        "logs", "-n", NAMESPACE, release.pods()[node.name]["metadata"]["name"], "-c", "untaint"
    )


def test_the_first_workload_of_a_new_node_comes_from_its_peers(cluster, release, request):
    image = program_image(program("pause"), layers={81: 4 * MIB})
    reference = cluster.push(image, "team/pending", "v1")
    cluster.nodes[0].pull(reference)
    cluster.apply(scheduled_pod("pending", reference, labels={"pool": "new"}))
    cluster.registry.forget()

    config = {"node-label": ["pool=new"], "node-taint": [TAINT, "other=true:PreferNoSchedule"]}
    (new,) = cluster.add_nodes(config=config)
    request.addfinalizer(lambda: cluster.remove_node(new))
    release.wait_running("pending")

    assert cluster.registry.blob_bytes(image) == 0
    assert taint_keys(cluster, new) == ["other"]
    assert "not ready" not in sidecar_log(cluster, release, new)
    assert release.restarts() == 0
    cluster.kubectl("delete", "pod/pending")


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


def test_the_taint_is_removed_after_the_timeout_when_the_mirror_keeps_crashing(cluster, release):
    node = cluster.nodes[-1]
    cluster.kubectl("taint", "node", node.name, TAINT)

    release.begin_upgrade("startupTaint.timeoutSeconds=5", "spegelGossip.extraArgs={--no-such-flag}")

    wait_until(lambda: taint_keys(cluster, node) == [], what="the taint to be removed")
    assert "not ready after 5 s" in sidecar_log(cluster, release, node)
