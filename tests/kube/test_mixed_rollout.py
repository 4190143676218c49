"""Pods of two releases, with different peer ports, under the policies of an upgrade and of its rollback.

k3s enforces the NetworkPolicy, and Cilium enforces both kinds. The tests also read the policies themselves.
"""

import json
import shlex
from contextlib import ExitStack
from itertools import product, starmap

import pytest

from kube.documents import code_block
from kube.policies import host_firewall, namespace
from kube.release import IMAGE, NAME, NAMESPACE, STATE_DIR, Release
from kube.upgrading import assert_shares, continuous_pulls, upgraded_nodes
from kubelab.archives import read_archive
from kubelab.cluster import ROOT
from kubelab.programs import program
from lab.built import previous_image_archive, previous_release
from lab.node import PEER_PORT
from lab.process import wait_until
from lab.registry import HOST

pytestmark = pytest.mark.timeout(900)

INSTALL = "docs/install/helm.md"
OLD_PEER_PORT = 29501
PREVIOUS = f"--set=image.tag=previous,service.router.port={OLD_PEER_PORT}"
WHERE = ("-n", NAMESPACE)
PODS, HOSTS = "NetworkPolicy", "CiliumClusterwideNetworkPolicy"
VALUES = {
    PODS: "hostNetwork=false,networkPolicy.enabled=true",
    HOSTS: "networkPolicy.cilium.enabled=true",
}
CILIUMS_KIND = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "ciliumclusterwidenetworkpolicies.cilium.io"},
    "spec": {
        "group": "cilium.io",
        "scope": "Cluster",
        "names": {"kind": HOSTS, "plural": "ciliumclusterwidenetworkpolicies"},
        "versions": [
            {
                "name": "v2",
                "served": True,
                "storage": True,
                "schema": {
                    "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
                },
            }
        ],
    },
}


@pytest.fixture
def release(cluster, kind):
    """A release that is not installed yet."""
    cluster.registry.start()
    cluster.push(read_archive(previous_image_archive()), NAME, "previous")
    # Another file's release may have left the namespace, with its key.
    cluster.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")
    cluster.apply(namespace(NAMESPACE))
    with ExitStack() as stack:
        if kind == HOSTS and cluster.platform.network == "cilium":
            stack.enter_context(host_firewall(cluster))
        elif kind == HOSTS:
            cluster.apply(CILIUMS_KIND)
            cluster.kubectl("wait", "--for=condition=Established", "crd", CILIUMS_KIND["metadata"]["name"])
        yield Release(cluster, IMAGE)
        cluster.helm("uninstall", NAME, *WHERE, "--ignore-not-found", "--no-hooks")
        cluster.kubectl("delete", "namespace", NAMESPACE)


def policies(cluster, kind):
    return cluster.get(kind, *WHERE, f"--selector=app.kubernetes.io/name={NAME}")["items"]


def open_peer_ports(cluster, kind):
    """Return the ports that the chart's policies open between mirrors, for both protocols and directions."""
    labels = {"app.kubernetes.io/name": NAME, "app.kubernetes.io/instance": NAME}
    mirrors = [{"podSelector": {"matchLabels": labels}}] if kind == PODS else ["remote-node"]
    specs = [one["spec"] for one in policies(cluster, kind)]

    def ports(direction, protocol):
        return {
            int(one["port"])
            for spec in specs
            for rule in spec[direction]
            if mirrors in rule.values()
            for one in rule.get("ports") or rule["toPorts"][0]["ports"]
            if one["protocol"] == protocol
        }

    return set.intersection(*starmap(ports, product(("ingress", "egress"), ("UDP", "TCP"))))


def replace_pod(cluster, release, node, *, upgraded):
    saved = node.machine.path(STATE_DIR / "members.json")
    peers = {pod["status"]["podIP"] for name, pod in release.pods().items() if name != node.name}
    wait_until(
        lambda: peers & {host for host, _ in json.loads(saved.read_text())["addresses"]},
        what=f"{node.name} to save a peer's address",
    )
    cluster.kubectl("delete", "pod", release.pods()[node.name]["metadata"]["name"], *WHERE)
    wait_until(
        lambda: release.status(node) and upgraded_nodes(cluster, release) == upgraded,
        what=f"the new pod of {node.name}",
    )
    for one in cluster.nodes:
        release.wait_members(one, len(cluster.nodes))


@pytest.mark.parametrize(
    ("kind", "has_helm_3"),
    [
        (PODS, True),
        (HOSTS, False),
        pytest.param(PODS, False, marks=pytest.mark.matrix),
        pytest.param(HOSTS, True, marks=pytest.mark.matrix),
    ],
)
def test_both_releases_share_images_in_an_upgrade_and_its_rollback(cluster, release, kind, has_helm_3):
    def helm(*arguments):
        cluster.shell(
            shlex.join([str(program("helm") if has_helm_3 else cluster.program("helm")), *arguments])
        )

    def assert_both_releases_share():
        assert open_peer_ports(cluster, kind) == {PEER_PORT, OLD_PEER_PORT}
        assert_shares(cluster, release, holder=old, puller=new)
        assert_shares(cluster, release, holder=new, puller=old)

    old, new, _ = cluster.nodes
    name, chart, *options = release.chart(VALUES[kind], "updateStrategy.type=OnDelete")
    helm("install", name, str(previous_release() / "deploy/chart"), *options, PREVIOUS)
    release.wait_ready(len(cluster.nodes))

    with continuous_pulls(cluster):
        helm("upgrade", name, chart, *options)
        replace_pod(cluster, release, new, upgraded=[new])
        assert_both_releases_share()

        helm("rollback", NAME, "1", *WHERE)
        assert_both_releases_share()
        replace_pod(cluster, release, new, upgraded=[])
        assert_shares(cluster, release, holder=old, puller=new)

        helm("upgrade", name, chart, *options)
        replace_pod(cluster, release, old, upgraded=[old])
        assert_both_releases_share()

    assert release.restarts() == 0
    helm("uninstall", NAME, *WHERE, "--no-hooks")
    wait_until(lambda: not policies(cluster, kind), what="the policies to be deleted", timeout=120)


@pytest.mark.matrix
@pytest.mark.parametrize("kind", [None])
def test_kubectl_applies_the_manifests_of_either_release_over_the_others(cluster, release):
    apply = code_block(INSTALL, "deploy/manifests/spegel-gossip.yaml").replace("REGISTRY", HOST)
    apply = apply.replace("spegel-gossip.yaml", cluster.values_file)
    cluster.kubectl("create", "secret", "generic", f"{NAME}-key", f"--from-literal=key={'A' * 43}=", *WHERE)

    for directory, tag in [(previous_release(), "previous"), (ROOT, "dev")] * 2:
        cluster.shell(f"cd {directory}\n{apply.replace('TAG', tag)}")
        release.wait_ready(len(cluster.nodes))

        assert upgraded_nodes(cluster, release) == (cluster.nodes if tag == "dev" else [])
