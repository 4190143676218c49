"""Fixtures for a k3s cluster per containerd version, with the chart installed."""

from collections.abc import Iterator

import pytest

from kube.release import IMAGE, Release
from kubelab.archives import read_archive
from kubelab.cluster import KubeCluster, missing_for_cluster
from kubelab.runtime import EMBEDDED
from lab.absent import not_run
from lab.built import image_archive

NODES = 3


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    # A test module can override the defaults with CONTAINERD, VALUES (for the chart) and HAS_DNS.
    if "containerd_version" in metafunc.fixturenames:
        version = getattr(metafunc.module, "CONTAINERD", EMBEDDED)
        metafunc.parametrize("containerd_version", [version], scope="session")


@pytest.fixture(scope="session")
def cluster(containerd_version: str) -> Iterator[KubeCluster]:
    """A cluster of three nodes, with the mirror's image in its registry."""
    if reason := missing_for_cluster(containerd_version):
        not_run(reason)
    archive = image_archive()
    with KubeCluster(nodes=NODES, containerd=containerd_version) as cluster:
        cluster.push(read_archive(archive), "spegel-gossip", "dev")
        yield cluster


@pytest.fixture(scope="module")
def installed(cluster: KubeCluster, request: pytest.FixtureRequest) -> Iterator[Release]:
    """The release, ready on all nodes. It is uninstalled afterwards unless a test has done so."""
    if not getattr(request.module, "HAS_DNS", True):
        cluster.dns.stop()
    release = Release(cluster, IMAGE)
    release.install(*getattr(request.module, "VALUES", ()))
    yield release
    cluster.dns.start(cluster.server.kubeconfig())
    if release.is_installed:
        release.uninstall()


@pytest.fixture
def release(cluster: KubeCluster, installed: Release) -> Iterator[Release]:
    """The release, with all nodes and the registry running and the registry's counters reset."""
    cluster.registry.start()
    installed.wait_ready(len(cluster.nodes))
    cluster.registry.forget()
    yield installed
    for node in cluster.nodes:
        node.namespace.heal()
    cluster.registry.namespace.lift_bandwidth_limit()
    cluster.registry.start()
