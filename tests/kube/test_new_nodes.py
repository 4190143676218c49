"""`startupTaint.addToNewNodes`: the API server taints new nodes, and no change leaves one tainted."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from kube.documents import command
from kube.objects import scheduled_pod
from kube.release import CHART, IMAGE, NAME, NAMESPACE, Release
from kubelab.archives import program_image
from kubelab.cluster import ROOT, holds_yet
from kubelab.platforms import POLICY_FLAGS
from kubelab.programs import program
from lab.built import previous_release
from lab.images import MIB
from lab.process import wait_until
from spegel_gossip.cli.untaint import DEFAULT_TAINT

CLUSTER = {"api_server_flags": POLICY_FLAGS}
ON = "startupTaint.addToNewNodes=true"
LINUX = {"kubernetes.io/os": "linux"}
REMOVER = ("deployments,pods,serviceaccounts,clusterroles,clusterrolebindings", "-n", NAMESPACE, "-o", "name")


def register(cluster, name, labels=LINUX, taints=(), *, options=()):
    """Create a Node as a kubelet does, and return the keys of its taints."""
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}}
    stdin = json.dumps(node | {"spec": {"taints": taints}})
    created = json.loads(cluster.kubectl("create", "-f", "-", "-o", "json", *options, stdin=stdin))
    return [one["key"] for one in created["spec"].get("taints", [])]


def would_be_tainted(cluster, name="new", *arguments):
    return DEFAULT_TAINT in register(cluster, name, *arguments, options=["--dry-run=server"])


def tainted_nodes(cluster):
    nodes = cluster.get("nodes")["items"]
    return [one["metadata"]["name"] for one in nodes if DEFAULT_TAINT in str(one["spec"].get("taints"))]


def removers(cluster):
    return {name for name in cluster.kubectl("get", *REMOVER).split() if f"{NAME}-taint-" in name}


def wait_deleted(cluster, names):
    wait_until(lambda: holds_yet(lambda: not names & removers(cluster)), what="the remover to be deleted")


@pytest.fixture
def release(cluster):
    """A release that is not installed yet."""
    release = Release(cluster, IMAGE)
    yield release
    cluster.kubectl("delete", "nodes", "--selector=bare")
    cluster.helm("uninstall", NAME, "-n", NAMESPACE, "--ignore-not-found", "--no-hooks")
    kinds = "clusterroles,clusterrolebindings,mutatingadmissionpolicies,mutatingadmissionpolicybindings"
    cluster.kubectl("delete", kinds, f"--selector=app.kubernetes.io/instance={NAME}")
    wait_deleted(cluster, removers(cluster))


def test_with_one_value_a_new_nodes_first_image_comes_from_its_peers(cluster, release, request):
    output = cluster.shell(f"{command('README.md', 'scripts/install')} --set {ON}")
    assert "New nodes get their first images from peers, because" in output
    image = program_image(program("pause"), layers={93: 4 * MIB})
    reference = cluster.push(image, "team/pending", "v1")
    cluster.server.pull(reference)
    cluster.apply(scheduled_pod("pending", reference, labels={"pool": "new"}))
    cluster.registry.forget()

    (new,) = cluster.add_nodes(labels=["pool=new"])
    request.addfinalizer(lambda: cluster.remove_node(new))
    release.wait_running("pending")

    assert cluster.registry.blob_bytes(image) == 0
    pod = release.pods()[new.name]["metadata"]["name"]
    log = cluster.kubectl("logs", "-n", NAMESPACE, pod, "-c", "untaint").splitlines()
    # The sidecar starts together with kube-proxy, which makes the API server's Service reachable.
    outcome, *_ = (line for line in log if "retrying: cannot reach the API server" not in line)
    assert outcome.startswith("removed taint")
    plugin = (
        f"PYTHONPATH={ROOT}/plugin {sys.executable} -c 'from kubectl_spegel_gossip.main import main; main()'"
    )
    assert f"for the startup taint of {new.name}" in cluster.shell(f"{plugin} why pending")
    assert "startup-taint:" not in cluster.shell(f"{plugin} doctor")
    cluster.kubectl("delete", "pod/pending")


@pytest.mark.from_kubernetes("1.36")
def test_the_stable_api_taints_new_nodes_without_any_flag(cluster, release):
    versions = [one for one in cluster.kubectl("api-versions").split() if one.startswith("admission")]
    assert versions == ["admissionregistration.k8s.io/v1"]
    assert not would_be_tainted(cluster)

    release.install(ON)

    wait_until(lambda: would_be_tainted(cluster), what="the policy to apply")


def test_only_nodes_that_will_run_a_mirror_are_tainted(cluster, release, tmp_path):
    def requires(key, operator, *values):
        return {"key": key, "operator": operator, "values": values}

    terms = [
        {"matchExpressions": [requires("pool", "In", "a", "b"), requires("spot", "DoesNotExist")]},
        {"matchExpressions": [requires("cores", "Gt", "8"), requires("zone", "NotIn", "x")]},
        {"matchFields": [requires("metadata.name", "In", "named")]},
    ]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    values = {
        "nodeSelector": {"mirror": True},
        "affinity": {"nodeAffinity": required},
        "tolerations": [{"key": "team", "value": "a"}],
    }
    (tmp_path / "values.yaml").write_text(json.dumps(values))
    cluster.helm("install", *release.chart(ON), "--create-namespace", f"--values={tmp_path}/values.yaml")
    chosen = LINUX | {"mirror": "true", "pool": "a"}
    wait_until(lambda: would_be_tainted(cluster, "new", chosen), what="the policy to apply")

    def taint(key, value, effect="NoSchedule"):
        return [{"key": key, "value": value, "effect": effect}]

    cases = {
        "windows": (False, chosen | {"kubernetes.io/os": "windows"}),
        "unlabelled": (False, {}),
        "unselected": (False, chosen | {"mirror": "false"}),
        "fargate": (False, chosen | {"eks.amazonaws.com/compute-type": "fargate"}),
        "unit": (False, chosen | {"spegel-gossip/systemd": "true"}),
        "spot": (False, chosen | {"spot": ""}),
        "small": (False, chosen | {"pool": "c", "cores": "8"}),
        "large": (True, chosen | {"pool": "c", "cores": "16"}),
        "elsewhere": (False, chosen | {"pool": "c", "cores": "16", "zone": "x"}),
        "named": (True, chosen | {"pool": "c", "cores": "many"}),
        "tolerated": (True, chosen, taint("team", "a")),
        "reserved": (False, chosen, taint("team", "b")),
        "avoided": (True, chosen, taint("team", "b", "PreferNoSchedule")),
        "starting": (True, chosen, taint("node.cloudprovider.kubernetes.io/uninitialized", "true")),
        "tainted-already": (True, chosen, taint(DEFAULT_TAINT, "true")),
    }
    found = {name: would_be_tainted(cluster, name, *node) for name, (_, *node) in cases.items()}
    assert found == {name: case[0] for name, case in cases.items()}


def upgrade(value):
    return ("upgrade", NAME, str(CHART), "--reuse-values", f"--set={value}")


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(("rollback", NAME, "1"), id="rollback to the previous release"),
        pytest.param(("uninstall", NAME), id="uninstall"),
        pytest.param(upgrade("startupTaint.key=example.com/new"), id="another key", marks=pytest.mark.matrix),
        pytest.param((), id="namespace deleted"),
    ],
)
def test_a_change_leaves_no_joining_node_tainted(cluster, release, change):
    # Without mirrors, only the remover can remove a taint.
    options = release.chart("nodeSelector.bare=yes", "cleanup.nodeSelector.kubernetes\\.io/hostname=n1")
    previous = str(previous_release() / "deploy" / "chart")
    cluster.helm("install", NAME, previous, *options[2:], "--create-namespace")
    cluster.helm("upgrade", *options, f"--set={ON}")
    cluster.kubectl("rollout", "status", "deployment", "-n", NAMESPACE)
    labels = LINUX | {"bare": "yes"}
    wait_until(lambda: would_be_tainted(cluster, "new", labels), what="the policy to apply")
    before = removers(cluster)
    assert DEFAULT_TAINT in register(cluster, "joining", labels)

    with ThreadPoolExecutor() as pool:
        deletion = (cluster.kubectl, "delete", "namespace", NAMESPACE)
        helm = pool.submit(*((cluster.helm, *change, "-n", NAMESPACE) if change else deletion))
        for number in range(10):
            if wait([helm], timeout=0.2).not_done:
                register(cluster, f"joining-{number}", labels)
        helm.result()

    wait_deleted(cluster, before if change else {name for name in before if name.endswith("-lease")})
    assert sum(name.endswith("-lease") for name in before) == 3
    assert tainted_nodes(cluster) == []
