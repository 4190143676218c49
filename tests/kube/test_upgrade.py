"""From the previous release to this one and back, under continuous pulls. The tests run in this order."""

import pytest

from kube.documents import code_block, command
from kube.objects import pod
from kube.policies import PYTHON
from kube.release import CHART, IMAGE, NAME, NAMESPACE, Release
from kube.upgrading import assert_shares, continuous_pulls, upgraded_nodes
from kubelab.archives import read_archive
from lab.built import previous_image_archive, previous_release
from lab.node import MIRROR_PORT
from lab.process import CommandError, wait_until
from lab.registry import HOST

pytestmark = pytest.mark.timeout(1200)

UPGRADE = "docs/tasks/upgrade.md"
INSTALL = command("README.md", "scripts/install")
PYTORCH_PORTS = (29500, 29501, 29502)
LISTEN = "import socket, sys; [socket.create_server(('', int(port))) for port in sys.argv[1:]]"


def from_manual(cluster, page, containing, *, tag):
    """Return the Helm commands with which a code block begins."""
    block = (
        code_block(page, containing)
        .partition(" &&\n  kubectl")[0]
        .replace("kubeadm.yaml", cluster.values_file)
    )
    return block.replace("REGISTRY", HOST).replace("TAG", tag)


@pytest.fixture(scope="module")
def release(cluster):
    """The previous release, installed by hand from its own chart."""
    release = Release(cluster, IMAGE)
    release.remember_hosts()
    cluster.registry.start()
    cluster.push(read_archive(previous_image_archive()), NAME, "previous")
    install = from_manual(cluster, "docs/install/helm.md", "helm install", tag="previous")
    cluster.shell(f"cd {previous_release()}\n{install}")
    release.wait_ready(len(cluster.nodes))
    yield release
    cluster.helm("uninstall", NAME, "-n", NAMESPACE, "--ignore-not-found")
    release.wait_gone()


def cluster_names(cluster, release):
    return {release.status(node)["cluster"] for node in cluster.nodes}


def nodes_with(cluster, port):
    """Return the nodes whose hosts.toml files name a mirror on this port."""
    entry = f"127.0.0.1:{port}".encode()
    return [node for node in cluster.nodes if any(entry in file for file in node.hosts_files().values())]


def test_old_and_new_nodes_share_images_during_the_manuals_upgrade(cluster, release):
    (old, new, *_), key = cluster.nodes, release.key()
    helm_upgrade = from_manual(cluster, UPGRADE, "image.digest=", tag="dev")

    with continuous_pulls(cluster):
        cluster.shell(f"{helm_upgrade} --set updateStrategy.type=OnDelete")
        cluster.kubectl("delete", "pod", release.pods()[new.name]["metadata"]["name"], "-n", NAMESPACE)
        wait_until(lambda: upgraded_nodes(cluster, release) == [new], what="one node to be upgraded")
        for node in cluster.nodes:
            release.wait_members(node, len(cluster.nodes))
        assert_shares(cluster, release, holder=old, puller=new)
        assert_shares(cluster, release, holder=new, puller=old)

        cluster.shell(f"{helm_upgrade} --set updateStrategy.type=RollingUpdate")
        release.wait_ready(len(cluster.nodes))

    assert upgraded_nodes(cluster, release) == cluster.nodes
    assert (release.key(), release.restarts()) == (key, 0)
    assert nodes_with(cluster, MIRROR_PORT) == cluster.nodes


def test_a_job_on_the_host_network_listens_on_pytorchs_ports(cluster, release):
    job = pod("training", IMAGE, node=cluster.nodes[0].name)
    job["spec"] |= {"hostNetwork": True, "restartPolicy": "Never"}
    job["spec"]["containers"][0] |= {
        "command": [PYTHON, "-c", LISTEN, *map(str, PYTORCH_PORTS)],
        "ports": [{"containerPort": port} for port in PYTORCH_PORTS],
    }

    cluster.apply(job)

    cluster.kubectl("wait", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=50s", "pod/training")
    cluster.kubectl("delete", "pod/training")


def test_the_previous_release_works_again_after_a_rollback(cluster, release):
    with continuous_pulls(cluster):
        cluster.shell(code_block(UPGRADE, "helm rollback").replace("REVISION", "1"))
        release.wait_ready(len(cluster.nodes))

    assert (upgraded_nodes(cluster, release), release.restarts()) == ([], 0)
    assert nodes_with(cluster, MIRROR_PORT) == cluster.nodes
    assert_shares(cluster, release, holder=cluster.nodes[0], puller=cluster.nodes[1])


@pytest.mark.matrix
def test_an_upgrade_that_reuses_the_values_works(cluster, release):
    cluster.helm("upgrade", NAME, str(CHART), "-n", NAMESPACE, "--reuse-values", "--set=image.tag=dev")
    release.wait_ready(len(cluster.nodes))

    assert upgraded_nodes(cluster, release) == nodes_with(cluster, MIRROR_PORT) == cluster.nodes
    assert_shares(cluster, release, holder=cluster.nodes[0], puller=cluster.nodes[1])


def test_the_installers_upgrade_keeps_the_default_name(cluster, release):
    with continuous_pulls(cluster):
        cluster.shell(INSTALL)

    assert upgraded_nodes(cluster, release) == nodes_with(cluster, MIRROR_PORT) == cluster.nodes
    assert cluster_names(cluster, release) == {NAME}


def test_an_uninstall_fails_no_pull_and_ends_a_pause(cluster, release):
    with continuous_pulls(cluster):
        release.command(cluster.server, "outage", "start", "gone.lab")
        release.command(cluster.server, "pause")
        release.uninstall()
    assert release.changed_nodes() == []

    release.install()

    for node in cluster.nodes:
        assert not {one["check"] for one in release.status(node)["findings"]} & {"pause", "outage"}
    release.uninstall()


@pytest.mark.matrix
def test_a_first_install_names_the_cluster_and_stops_at_a_paused_mirror(cluster, release):
    cluster.helm("uninstall", NAME, "-n", NAMESPACE, "--ignore-not-found")
    cluster.shell(INSTALL)
    (name,) = cluster_names(cluster, release)
    release.command(cluster.server, "pause")
    cluster.helm("uninstall", NAME, "-n", NAMESPACE, "--no-hooks")
    release.wait_gone()

    with pytest.raises(CommandError, match="the trial proves nothing") as refusal:
        cluster.shell(INSTALL)
    assert len(release.pods()) == 1
    cluster.shell(refusal.value.output.partition("the installer again:\n")[2].splitlines()[0])

    assert "asks the mirror and then the registry" in cluster.shell(INSTALL)
    assert cluster_names(cluster, release) == {name} != {NAME}
    assert_shares(cluster, release, holder=cluster.nodes[0], puller=cluster.nodes[1])
