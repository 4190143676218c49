"""deploy/gitops/flux.yaml under helm-controller. The test does the work of Flux's other controllers."""

import json

import pytest
import yaml

from installer.image import build_image
from kube import gitops
from kube.documents import command
from kube.release import NAME
from kubelab.cluster import ROOT
from kubelab.gitops import merged, publish_chart, running_flux
from lab.registry import HOST

CLUSTER = gitops.CLUSTER
pytestmark = gitops.MARKS


@pytest.fixture(scope="module")
def controller_log(cluster):
    with running_flux(cluster) as log:
        yield log


@pytest.fixture
def flux(cluster, controller_log):
    managed = gitops.Managed(cluster, "helmrelease", "flux-system", controller_log)
    yield managed
    managed.delete()


def install(cluster, flux, objects):
    cluster.apply(*objects.values())
    publish_chart(cluster, f"flux-system-{NAME}", ROOT)
    wait_released(flux, "InstallSucceeded")
    flux.release.wait_ready(2)
    assert flux.linked_nodes() == ["n1", "n2"]


def wait_released(flux, reason):
    flux.wait(lambda: reason in {one["reason"] for one in flux.status().get("conditions", [])}, reason)


def test_the_example_recovers_from_a_node_that_was_down_and_is_pruned_cleanly(cluster, flux):
    objects, node = gitops.example("flux.yaml"), cluster.nodes[-1]
    sooner = {"interval": "10s", "upgrade": {"timeout": "30s", "strategy": {"retryInterval": "10s"}}}
    spec = sooner | {"values": gitops.recipe_values(cluster)}
    objects["HelmRelease"] = merged(objects["HelmRelease"], {"spec": spec})
    install(cluster, flux, objects)
    key = flux.release.key()

    node.machine.power_off()
    try:
        flux.patch(spec={"values": {"podLabels": {"upgraded": "yes"}}})
        wait_released(flux, "UpgradeFailed")
    finally:
        cluster.start_nodes([node])
    wait_released(flux, "UpgradeSucceeded")

    assert [one["metadata"]["labels"]["upgraded"] for one in flux.release.pods().values()] == ["yes", "yes"]
    assert flux.release.key() == key
    flux.assert_corrects_drift()

    pruned = [
        one
        for one in objects.values()
        if one["metadata"].get("annotations", {}).get("kustomize.toolkit.fluxcd.io/prune") != "disabled"
    ]
    cluster.kubectl("delete", "--wait=false", "--filename=-", stdin=yaml.safe_dump_all(pruned))

    assert "2 nodes are cleaned" in flux.delete()
    flux.assert_clean()


def test_helm_takes_over_the_key_that_flux_has_left(cluster, flux):
    install(cluster, flux, gitops.example("flux.yaml"))
    key = flux.release.key()
    flux.delete()
    flux.assert_clean()

    flux.release.install()

    assert flux.release.key() == key
    flux.release.uninstall()
    flux.assert_clean()


def test_a_helm_release_with_flux_defaults_is_deleted_while_a_node_is_down(cluster, flux):
    objects = gitops.example("flux.yaml")
    for field in ("install", "upgrade", "driftDetection"):
        del objects["HelmRelease"]["spec"][field]
    install(cluster, flux, objects)

    flux.assert_uninstalls_without(cluster.nodes[-1])


def test_the_recipe_pushes_both_architectures_under_one_tag(cluster):
    architectures = ["amd64", "arm64"]
    for name in architectures:
        build_image(name)  # the lab cannot download packages

    tag = cluster.shell(command("docs/install/helm.md", "scripts/image")).split()[-1]

    index = json.loads(cluster.shell(f"skopeo inspect --raw docker://{HOST}/{NAME}:{tag}"))
    assert [one["platform"]["architecture"] for one in index["manifests"]] == architectures
    cluster.server.pull(f"{HOST}/{NAME}:{tag}")
