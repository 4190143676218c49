"""Each platform's values on nodes that are configured as that platform ships, with no manual edit."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from kube.documents import code_block, command
from kube.release import CHART, IMAGE, NAME, NAMESPACE, Release
from kubelab.archives import program_image
from kubelab.programs import program
from kubelab.runtime import EXTERNAL_CONFIG, PAUSE_IMAGE
from lab.built import image_archive
from lab.containerd import NEWEST
from lab.images import MIB
from lab.process import wait_until

pytestmark = pytest.mark.matrix

IMAGES = '[plugins."io.containerd.cri.v1.images"'
DISCARDS = f"{IMAGES}]\ndiscard_unpacked_layers = true\n"
SHIPPED = {
    "kubeadm": "",
    "eks": f'{DISCARDS}{IMAGES}.registry]\nconfig_path = "/etc/containerd/certs.d:/etc/docker/certs.d"\n',
    "talos": f'{DISCARDS}{IMAGES}.registry]\nconfig_path = "/etc/cri/conf.d/hosts"\n',
}
CRITICAL = {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}
GKE_ADMISSION = {
    "apiVersion": "apiserver.config.k8s.io/v1",
    "kind": "AdmissionConfiguration",
    "plugins": [
        {
            "name": "ResourceQuota",
            "configuration": {
                "apiVersion": "apiserver.config.k8s.io/v1",
                "kind": "ResourceQuotaConfiguration",
                "limitedResources": [{"resource": "pods", "matchScopes": [CRITICAL]}],
            },
        }
    ],
}


def configuration_files(node):
    paths = [
        one
        for top in ("containerd", "cri", "docker")
        for one in node.machine.path(Path("/etc", top)).rglob("*")
    ]
    return {one: one.is_symlink() or one.read_bytes() for one in paths if one.is_symlink() or one.is_file()}


@pytest.mark.parametrize("platform", SHIPPED)
def test_a_second_pull_costs_no_blob_and_the_uninstall_restores_files_and_labels(new_cluster, platform):
    cluster = new_cluster(containerd=NEWEST, nodes=2)
    config = cluster.runtime.files[EXTERNAL_CONFIG].partition(f"{IMAGES}.registry]")[0] + SHIPPED[platform]
    cluster.runtime = replace(cluster.runtime, files={EXTERNAL_CONFIG: config})
    with cluster:
        first, second = cluster.nodes
        release = Release(cluster, IMAGE)
        before = [configuration_files(node) for node in cluster.nodes]
        cluster.shell(f"{command('README.md', 'scripts/install')} --platform {platform}")
        image = program_image(program("pause"), layers={84: 4 * MIB})
        reference = cluster.push(image, "team/stock", "v1")
        cluster.registry.forget()

        first.pull(reference)
        release.wait_holder(second, image.blobs[-1].digest, first.name)
        second.pull(reference)

        assert {one.client for one in cluster.registry.requests() if one.is_blob} == {first.address}
        assert (f"gc.ref.content.{NAME}" in first.ctr("content", "ls")) or platform == "kubeadm"
        release.uninstall()
        assert [configuration_files(node) for node in cluster.nodes] == before
        assert not any(f"gc.ref.content.{NAME}" in node.ctr("content", "ls") for node in cluster.nodes)


@pytest.mark.only_on("k3s")
def test_an_imported_image_installs_and_uninstalls_under_gkes_quota_rule(new_cluster):
    admission = Path("/etc/admission.json")
    cluster = new_cluster(nodes=1, api_server_flags=[f"admission-control-config-file={admission}"])
    cluster.runtime.files[admission] = json.dumps(GKE_ADMISSION)
    with cluster:
        (node,) = cluster.nodes
        release = Release(cluster, IMAGE)
        release.remember_hosts()
        node.pull(PAUSE_IMAGE)
        cluster.registry.stop()
        node.machine.copy(image_archive(), Path("/opt", image_archive().name))
        node.machine.run("sh", "-ec", f"cd /opt\n{code_block('docs/platforms.md', 'cp -i spegel-gossip-')}")
        wait_until(lambda: NAME in node.ctr("images", "ls", "-q"), what="k3s to import the archive")
        cluster.shell(code_block("docs/platforms.md", "pullPolicy=Never"))
        wait_until(
            lambda: "insufficient quota" in cluster.kubectl("get", "events", "-n", NAMESPACE),
            what="the rule to reject a pod without a quota",
        )

        cluster.helm(
            "upgrade", NAME, str(CHART), "-n", NAMESPACE, "--reuse-values", "--set=priorityClassQuota=true"
        )
        release.wait_ready(1)
        release.uninstall()

        assert release.changed_nodes() == []
        assert cluster.get("resourcequotas", "-n", NAMESPACE)["items"] == []
