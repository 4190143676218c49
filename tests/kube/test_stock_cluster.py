"""The README's install on an untouched cluster, and the ways out of a mirror that breaks pulls."""

import json
import signal
from itertools import count

import pytest

from kube.documents import code_block, command
from kube.objects import deployment
from kube.release import CHART, IMAGE, NAME, NAMESPACE, Release
from kubelab.archives import program_image, read_archive, with_note
from kubelab.programs import program
from lab.built import image_archive
from lab.containerd import NEWEST, has_destination_policy
from lab.images import MIB
from lab.node import MIRROR_PORT
from lab.process import CommandError, wait_until
from lab.registry import HOST

INSTALL = command("README.md", "scripts/install")
_seeds = count(600)


def pull_new_image(cluster, *nodes):
    for node in nodes:
        seed = next(_seeds)
        cluster.push(program_image(program("pause"), layers={seed: MIB}), f"library/new-{seed}", "latest")
        node.pull(f"new-{seed}")


def assert_mistakes_show_their_cause(cluster, node):
    """A destination policy forbids redirects to the lab's private addresses, so the log has the cause."""
    may_hide = not cluster.runtime.is_embedded and has_destination_policy(NEWEST)
    cluster.registry.start(is_private=True)
    for name, cause in {
        "team/app": "pull access denied",
        "public/mistyped": "latest: not found",
        "mistyped.invalid/app": "lookup mistyped.invalid",
        f"{HOST}:1/app": "connection refused",
    }.items():
        with pytest.raises(CommandError) as failure:
            node.pull(name)
        error = str(failure.value)
        if may_hide and "see containerd's log" in error:
            error = (node.machine.directory / "containerd.log").read_text()
        assert cause in error
        assert may_hide or not [trace for trace in ("registry-error", f":{MIRROR_PORT}") if trace in error]
    cluster.registry.start()


def test_a_growing_cluster_takes_one_copy_and_pulls_whatever_becomes_of_the_mirror(new_cluster):
    with new_cluster(nodes=1) as cluster:
        release, (first,) = Release(cluster, IMAGE), cluster.nodes
        assert first.hosts_files() == {}
        # Slow enough that the pulls of a Deployment overlap.
        cluster.registry.namespace.limit_bandwidth(100)
        output = cluster.shell(INSTALL)
        assert "and then the registry, for _default, docker.io and registry.lab" in output
        cluster.add_nodes(2)
        release.wait_ready(3)

        image = program_image(program("pause"), layers={next(_seeds): 32 * MIB})
        cluster.push(image, "library/nginx", "latest")
        cluster.apply(deployment("web", "nginx", replicas=3))
        cluster.shell("kubectl rollout status deployment/web")
        assert {pod["spec"]["nodeName"] for pod in cluster.get("pods")["items"]} == {"n1", "n2", "n3"}
        sent = cluster.registry.blob_bytes(image)
        print(release.describe(), f"{sent / sum(blob.size for blob in image.blobs):.2f} copies")  # noqa: T201
        release.assert_sent_once(image)

        assert_mistakes_show_their_cause(cluster, first)

        release.command(first, "pause")
        wait_until(lambda: not any(node.hosts_files() for node in cluster.nodes), what="hosts.toml to go")
        pull_new_image(cluster, *cluster.nodes)
        release.command(first, "resume")

        # After the second crash, the kubelet waits before it restarts the container.
        for _ in range(2):
            release.wait_members(first, 3)
            release.signal(first, signal.SIGKILL)
            wait_until(lambda: not first.reaches("127.0.0.1", MIRROR_PORT), what="the mirror to die")
        assert "_default/hosts.toml" in first.hosts_files()
        pull_new_image(cluster, first)

        cluster.shell(code_block("docs/tasks/uninstall.md", "helm uninstall"))
        assert release.changed_nodes() == []
        pull_new_image(cluster, *cluster.nodes)


@pytest.fixture
def faulty(cluster, tmp_path):
    """A values file that makes the mirror leave `server` out of hosts.toml.

    Only k3s's containerd then skips the registry.
    """
    patch = "import spegel_gossip.pullpath.hosts.document as document; document._DEFAULT_SERVER = '#'"
    where = {"name": "fault", "namespace": NAMESPACE}
    cluster.apply(
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": where, "data": {"patch": patch}},
    )
    path = "/usr/local/lib/python3.15/site-packages/fault.pth"
    values = {
        "extraVolumes": [{"name": "fault", "configMap": {"name": "fault"}}],
        "extraVolumeMounts": [{"name": "fault", "subPath": "patch", "mountPath": path}],
    }
    (tmp_path / "faulty.yaml").write_text(json.dumps(values))
    cluster.registry.start()
    yield tmp_path / "faulty.yaml"
    cluster.helm("uninstall", NAME, "-n", NAMESPACE, "--ignore-not-found")
    Release(cluster, IMAGE).wait_gone()
    assert [node.hosts_files() for node in cluster.nodes] == [{}] * len(cluster.nodes)


@pytest.mark.only_on("k3s")
def test_a_first_install_that_breaks_pulls_is_undone_after_one_node(cluster, faulty):
    cluster.delete_events(NAMESPACE)

    with pytest.raises(
        CommandError, match=r"does not fall back.*\nThe mirror is uninstalled, and pulls work"
    ):
        cluster.shell(f"{INSTALL} --values {faulty}")

    events = cluster.get("events", "-n", NAMESPACE)["items"]
    assert len({one["source"]["host"] for one in events if one["reason"] == "Started"}) == 1
    assert Release(cluster, IMAGE).changed_nodes() == []


@pytest.mark.matrix
@pytest.mark.only_on("k3s")
def test_an_upgrade_repairs_nodes_that_cannot_pull(cluster, faulty):
    chart, old = [str(CHART), f"--values={faulty}"], with_note(read_archive(image_archive()), "old")
    repository = cluster.push(old, "old", "old").removesuffix(":old")
    values = f"image.repository={repository},image.tag=old,updateStrategy.rollingUpdate.maxUnavailable=100%"
    cluster.helm(
        "install",
        NAME,
        *chart,
        "-n",
        NAMESPACE,
        "-f",
        f"deploy/platforms/{cluster.values_file}",
        "--set",
        values,
    )
    release, (_, by_hand, frozen) = Release(cluster, IMAGE), cluster.nodes
    release.wait_ready(3)
    with pytest.raises(CommandError, match="failed to resolve"):
        pull_new_image(cluster, frozen)
    # A frozen mirror is killed in the end, and leaves its entries behind.
    for node in (by_hand, frozen):
        release.signal(node, signal.SIGSTOP)
    repair = code_block("docs/tasks/upgrade.md", "kubectl debug")
    cluster.shell(repair.replace("NODE", by_hand.name).replace("OLD_IMAGE", f"{repository}:old"))
    pull_new_image(cluster, by_hand)
    cluster.kubectl("delete", "pods", "-n", NAMESPACE, "-l", "!app.kubernetes.io/instance")

    output = cluster.shell(f"{INSTALL.replace(f'/{NAME}', '/repaired')} --set extraVolumeMounts=null")

    assert f"{frozen.name} could not pull the image" in output
    pull_new_image(cluster, *cluster.nodes)
