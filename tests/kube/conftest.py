"""Fixtures for clusters of the platform that `--kubernetes` names, with the chart installed."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kube.release import IMAGE, Release
from kubelab.archives import read_archive
from kubelab.cluster import KubeCluster, missing_for_cluster
from kubelab.platforms import PLATFORMS
from lab.absent import not_run
from lab.built import image_archive

NODES = 3


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    # Modules with the same CLUSTER, which holds options of `KubeCluster`, share a cluster. A module can also
    # override VALUES (for the chart) and HAS_DNS.
    if "cluster_options" in metafunc.fixturenames:
        options = getattr(metafunc.module, "CLUSTER", {})
        name = options.get("containerd", "-".join(options) or "usual")
        metafunc.parametrize("cluster_options", [tuple(options.items())], ids=[name], scope="session")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    platform = PLATFORMS[config.getoption("kubernetes")]
    conditions = {
        "only_on": lambda *names: platform.name in names or platform.network in names,
        "from_kubernetes": platform.is_at_least,
        "before_kubernetes": lambda release: not platform.is_at_least(release),
    }
    gone = [
        item
        for item in items
        if not all(holds(*one.args) for name, holds in conditions.items() for one in item.iter_markers(name))
    ]
    config.hook.pytest_deselected(items=gone)
    items[:] = [item for item in items if item not in gone]


@pytest.fixture(scope="session")
def new_cluster(pytestconfig: pytest.Config) -> Callable[..., KubeCluster]:
    """Returns a cluster that is not started yet. It takes the options of `KubeCluster`."""
    platform = PLATFORMS[pytestconfig.getoption("kubernetes")]

    def describe(*, containerd: str = platform.containerd, **options: Any) -> KubeCluster:
        if reason := missing_for_cluster(containerd, platform):
            not_run(reason)
        return KubeCluster(containerd=containerd, platform=platform, **options)

    return describe


@pytest.fixture(scope="session")
def cluster(new_cluster: Callable[..., KubeCluster], cluster_options: tuple) -> Iterator[KubeCluster]:
    """A cluster, by default of three nodes, with the mirror's image in its registry."""
    archive = image_archive()
    with new_cluster(**{"nodes": NODES} | dict(cluster_options)) as cluster:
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
