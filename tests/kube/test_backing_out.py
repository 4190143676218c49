"""A canary, ordinary mistakes and a dead node. After each, the uninstall ends and restores the nodes."""

import signal
from pathlib import Path

import pytest

from kube.documents import code_block, command
from kube.release import IMAGE, NAME, NAMESPACE, STATE_DIR, Release
from kubectl_spegel_gossip.eviction import parse_quantity
from kubelab.runtime import PAUSE_IMAGE
from lab.process import CommandError, wait_until

pytestmark = pytest.mark.matrix

ALL_AT_ONCE = "updateStrategy.rollingUpdate.maxUnavailable=100%"


@pytest.fixture
def release(cluster):
    """A release that is not installed yet."""
    release = Release(cluster, IMAGE)
    release.remember_hosts()
    yield release
    release.wait_gone()
    assert cluster.get("secrets", "-n", NAMESPACE, "--selector=owner=helm")["items"] == []
    assert release.changed_nodes() == []


def install(cluster, options):
    return cluster.shell(f"{command('README.md', 'scripts/install')} {options}")


def wait_changed(release, *nodes):
    names = [node.name for node in nodes]
    wait_until(lambda: release.changed_nodes() == names, what=f"the mirror to be configured on {names}")


def test_a_dry_run_changes_nothing(cluster, release):
    assert "would push" in install(cluster, "--dry-run --namespace=untouched")
    assert "untouched" not in cluster.kubectl("get", "namespaces")


def test_the_installer_reads_zones_from_nodes_if_there_are_several(cluster, release, request):
    label = "topology.kubernetes.io/zone"
    request.addfinalizer(lambda: cluster.kubectl("label", "nodes", "--all", f"{label}-"))
    for node in cluster.nodes:
        cluster.kubectl("label", "node", node.name, f"{label}=zone-{node.name}")

    assert "zoneFromNode" in install(cluster, "--dry-run")
    assert "zoneFromNode" not in install(cluster, "--dry-run --set zoneFromNode=false")


def test_a_canary_is_widened_and_narrowed(cluster, release, request):
    first, second, third = cluster.nodes
    request.addfinalizer(lambda: cluster.kubectl("label", "nodes", "--all", "canary-"))
    cluster.kubectl("label", "node", second.name, "canary=true")
    install(cluster, "--set nodeSelector.canary=true,cleanup.removeState=true")
    assert release.changed_nodes() == [second.name]

    cluster.kubectl("label", "node", third.name, "canary=true")
    wait_changed(release, second, third)
    cluster.kubectl("label", "node", second.name, "canary-")
    wait_changed(release, third)
    steps = (code_block("docs/tasks/uninstall.md", text) for text in ("whileInstalled", "| kubectl delete"))
    cluster.shell("".join(steps).replace("=NODE", f"={second.name}"))
    assert [bool(list(one.machine.path(STATE_DIR).iterdir())) for one in (second, third)] == [False, True]
    install(cluster, "--set nodeSelector.canary=null")
    wait_changed(release, first, second, third)
    install(cluster, "--set nodeSelector.canary=true")
    wait_changed(release, third)

    release.uninstall()
    assert not any(list(node.machine.path(STATE_DIR).iterdir()) for node in cluster.nodes)


def test_a_crash_on_the_first_node_is_explained_and_the_next_run_installs_everywhere(cluster, release):
    missing_file = "spegelGossip.extraArgs[0]=--config=/missing.toml"
    with pytest.raises(CommandError, match=r"cannot read /missing\.toml"):
        install(cluster, f"--set '{missing_file},{ALL_AT_ONCE}'")
    assert len(release.pods()) == 1

    install(cluster, "--set spegelGossip.extraArgs=null")
    wait_changed(release, *cluster.nodes)
    release.uninstall()


def test_saved_values_install_although_the_trials_node_has_room_only_for_the_mirror(
    cluster, release, request, tmp_path
):
    # The trial avoids the first node, which has the control plane.
    for node in cluster.nodes[1:]:
        cpus = parse_quantity(cluster.get("node", node.name)["status"]["allocatable"]["cpu"])
        resources = {"requests": {"cpu": f"{cpus * 1000 - 150:.0f}m"}}
        spec = {
            "nodeName": node.name,
            "containers": [{"name": "a", "image": PAUSE_IMAGE, "resources": resources}],
        }
        metadata = {"name": f"filler-{node.name}", "labels": {"app": "filler"}}
        cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    request.addfinalizer(lambda: cluster.kubectl("delete", "pods", "--selector=app=filler"))
    cluster.kubectl("wait", "pods", "--selector=app=filler", "--for=condition=Ready")
    saved = tmp_path / "saved.yaml"
    saved.write_text(
        "image: {repository: old.test/a, tag: old}\nnamespaceOverride: old\ndaemonsetAnnotations:\n"
    )

    output = install(cluster, f"--values {saved}")

    assert "OutOfcpu" in cluster.kubectl("get", "events", "-n", NAMESPACE)
    assert "still pulls images" in output
    wait_changed(release, *cluster.nodes)
    release.uninstall()


def test_the_installer_upgrades_a_mirror_where_namespace_override_has_put_it(cluster, release):
    cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})
    cluster.kubectl("delete", "secret", f"{NAME}-key", "-n", NAMESPACE, "--ignore-not-found")
    values = f"namespaceOverride={NAMESPACE},cleanup.removeKey=true,{ALL_AT_ONCE}"
    cluster.helm("install", *release.chart(values), "--namespace=default")

    install(cluster, f"--namespace=default --set {values}")

    assert len(release.pods()) == len(cluster.nodes)
    cluster.helm("uninstall", NAME, "--namespace=default")


def test_a_killed_mirrors_entries_go_when_the_mirror_is_no_longer_added(cluster, release):
    release.install()
    release.signal(cluster.nodes[0], signal.SIGSTOP)

    release.begin_upgrade("spegelGossip.containerdMirrorAdd=false", ALL_AT_ONCE)
    release.wait_upgraded()

    assert release.changed_nodes() == []
    release.uninstall()


def test_an_image_that_nodes_cannot_pull_is_reported_and_leaves_nothing(cluster, release, request):
    # The workstation has logged in, but the nodes have no pull secret.
    cluster.registry.start(is_private=True)
    request.addfinalizer(cluster.registry.start)
    with pytest.raises(CommandError, match=r"ErrImagePull|ImagePullBackOff"):
        cluster.shell(command("README.md", "scripts/install").replace(f"/{NAME}", "/private"))

    with pytest.raises(CommandError, match=f"{NAME}-cleanup-pull"):
        release.uninstall()


def test_the_uninstall_names_a_dead_node_and_the_command_that_cleans_it(cluster, release):
    # The hook's Jobs prefer the mirror's node, and Kubernetes has not noticed yet that it is down.
    dead = cluster.nodes[-1]
    cluster.helm(
        "install", *release.chart(rf"nodeSelector.kubernetes\.io/hostname={dead.name}"), "--create-namespace"
    )
    release.wait_members(dead, 1)
    wait_changed(release, dead)
    dead.machine.power_off()

    try:
        output = cluster.shell(code_block("docs/tasks/uninstall.md", "helm uninstall"))
    finally:
        cluster.start_nodes([dead])

    assert "2 nodes are cleaned" in output
    assert f"may still name the mirror: {dead.name}\n" in output
    release.wait_gone()
    assert release.changed_nodes() == [dead.name]
    cluster.shell(output.partition("this command:\n")[2].splitlines()[0])
    assert release.changed_nodes() == []
    assert not dead.machine.path(Path(f"{dead.runtime.hosts}:")).exists()
