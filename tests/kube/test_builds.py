"""Builds in pods get their base images through the chart's Service. The tests run in this order."""

import json
import sys
from itertools import count

import pytest

from kube.builds import SCRIPTS, Jobs, write_values
from kube.documents import command
from kube.release import IMAGE, NAME, NAMESPACE, Release
from lab import images
from lab.images import MIB
from lab.process import wait_until

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(1200)]

PLUGIN = f"PYTHONPATH=plugin {sys.executable} -c 'from kubectl_spegel_gossip.main import main; main()'"
PORT = 21504
seeds = count(1900)


@pytest.fixture(scope="module")
def installed(cluster):
    release = Release(cluster, IMAGE)
    release.install(file=write_values(cluster))
    yield release
    if release.is_installed:
        release.uninstall()


@pytest.fixture(scope="module")
def jobs(cluster, installed):
    return Jobs(cluster)


class Base:
    """A new image at Docker Hub for two platforms, and what the registry has sent of the nodes' platform."""

    def __init__(self, cluster, *layers, repository="library/base"):
        seed, self._registry = next(seeds), cluster.registry
        self.image = images.image(seed, layers or (4 * MIB, MIB), compressed=True)
        index = images.index_of({"amd64": self.image, "arm64": images.image(seed, architecture="arm64")})
        cluster.push(index, repository, f"v{seed}")
        self.name = f"docker.io/{repository}:v{seed}"

    def copies(self):
        return self._registry.blob_bytes(self.image) / sum(one.size for one in self.image.blobs)

    def counted_pulls(self):
        return self._registry.counted_pulls(self.image)


def service_problems(cluster):
    findings = json.loads(cluster.shell(f"{PLUGIN} doctor --json"))["findings"]
    return [one["title"] for one in findings if one["check"] == "pod-service"]


def test_ten_builds_on_three_nodes_cost_one_pull_and_then_need_no_registry(cluster, release, jobs):
    base = Base(cluster, 14 * MIB, 8 * MIB, MIB)

    def build_ten_times():
        for nodes in (*[cluster.nodes] * 3, cluster.nodes[:1]):
            jobs.run("buildkit", base.name, *nodes)

    build_ten_times()

    print(f"{base.counted_pulls()} counted pulls, {base.copies():.3f} copies")  # noqa: T201 - for -rP
    assert base.counted_pulls() == 1
    assert 1 <= base.copies() <= 1.1
    cluster.registry.stop()
    build_ten_times()


@pytest.mark.parametrize("client", [name for name in SCRIPTS if name != "buildkit"])
def test_the_other_clients_share_a_download_and_then_need_no_registry(cluster, release, jobs, client):
    base, (first, second, third) = Base(cluster), cluster.nodes

    jobs.run(client, base.name, first)
    jobs.run(client, base.name, second)

    assert base.counted_pulls() == 1
    assert 1 <= base.copies() <= 1.1
    cluster.registry.stop()
    jobs.run(client, base.name, third)


def test_a_machine_outside_the_cluster_is_refused(cluster, release):
    base = Base(cluster)
    path = "/v2/{}/manifests/{}".format(*base.name.split(":"))

    assert cluster.workstation.get(cluster.server.address, PORT, path)[0] == 403
    assert cluster.nodes[1].namespace.get(cluster.server.address, PORT, path)[0] == 200


def test_doctor_names_the_node_whose_firewall_drops_the_port(cluster, release):
    blocked = cluster.nodes[2]
    assert service_problems(cluster) == []

    blocked.namespace.close_port(PORT, "tcp")

    assert service_problems(cluster) == [f"n1 cannot connect to port {PORT} of {blocked.name} (timed out)"]


def test_the_installer_prints_the_address_and_the_same_warning(cluster, release):
    blocked = cluster.nodes[2]
    blocked.namespace.close_port(PORT, "tcp")

    printed = cluster.shell(f"{command('README.md', 'scripts/install')} 2>&1")

    assert f"this registry mirror: {NAME}-pods.{NAMESPACE}.svc:{PORT} " in printed
    assert f"warning: n1 cannot connect to port {PORT} of {blocked.name} (timed out)" in printed


def test_a_node_without_a_mirror_builds_through_another_nodes(cluster, release, jobs):
    base, bare = Base(cluster), cluster.nodes[2]
    for node in cluster.nodes[:2]:
        cluster.kubectl("label", "node", node.name, "--overwrite", "builds=served")
    release.begin_upgrade("nodeSelector.builds=served", file=write_values(cluster))
    release.wait_rolled_out(NAME, 2, namespace=NAMESPACE)

    jobs.run("buildkit", base.name, bare)
    jobs.run("skopeo", base.name, bare)

    assert base.counted_pulls() == 1


def test_the_uninstall_deletes_the_bases_and_builds_go_on(cluster, installed, jobs):
    base = Base(cluster)
    jobs.run("buildkit", base.name, cluster.server)
    layer = base.image.blobs[1].digest
    wait_until(lambda: "spare.invalid" in cluster.server.ctr("images", "ls", "-q"), what="the base")

    installed.uninstall()

    for node in cluster.nodes:
        assert "spare.invalid" not in node.ctr("images", "ls", "-q")
        assert layer not in node.ctr("content", "ls", "-q")
    for client in SCRIPTS:
        jobs.run(client, base.name, cluster.server)
