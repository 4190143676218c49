"""Nodes that are provisioned again while their mirror runs, as the chart or the unit ships it."""

import shutil
import time

import pytest

from lab.kubelet import enable_cri
from lab.platforms import (
    CERTS,
    DOCKER_CERTS,
    MIRROR,
    PLATFORMS,
    default_chart,
    platform_like,
)
from lab.process import wait_until
from lab.registry import HOST
from lab.shipped import herd_copies
from lab.stock_registry import SYSTEM_CAS

IS_STOCK = True
SINCE = "2.2.6"
NODES = 2

CHART = default_chart()
THEIRS = f"{CERTS}/{HOST}/hosts.toml"


def matrix(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


def lists_mirror(node, file):
    return node.path(file).exists() and MIRROR.removeprefix("http://") in node.path(file).read_text()


def wait_healthy(node):
    wait_until(lambda: not node.problems(), what="a clean doctor", logs=[node.log])


def test_a_script_that_writes_only_missing_files_keeps_its_ca(lab, boot):
    files = {str(SYSTEM_CAS): "", "/etc/containerd/ca.pem": lab.registry.authority.read_text()}
    nodes = boot(default_chart(files=files))
    lab.start_nodes(nodes=nodes)

    for node in nodes:
        node.path(THEIRS).parent.mkdir()
    time.sleep(1)  # noqa: TID251 - the script's pause is the subject
    for node in nodes:
        assert node.problems() == []
        if not node.path(THEIRS).exists():
            node.write(THEIRS, 'ca = "/etc/containerd/ca.pem"\n')

    wait_until(lambda: all(lists_mirror(node, THEIRS) for node in nodes), what="the mirror's entry")
    assert herd_copies(lab, nodes, HOST) == 1


def remove(path):
    """Remove a directory, although the mirror may restore its files meanwhile."""

    def is_removed():
        shutil.rmtree(path, ignore_errors=True)
        return not path.exists()

    wait_until(is_removed, what=f"{path} to be removed")


def rewrite(path):
    """Remove a directory, and write its files again, other than the mirror's."""
    saved = path.with_name("saved")
    shutil.copytree(path, saved, ignore=shutil.ignore_patterns("_default", "certs.d:", "*.sock*"))
    remove(path)
    saved.rename(path)


def move(path):
    path.rename(path.with_name("old"))
    path.mkdir()


def relink(path):
    (new := path.with_name("new")).mkdir()
    path.unlink()
    path.symlink_to(new.name)


@pytest.mark.parametrize(
    ("platform", "directory", "change"),
    [
        ("kubeadm", "/etc/containerd", rewrite),
        matrix("chart", CERTS, rewrite),
        matrix("chart", CERTS, move),
        matrix("chart", CERTS, relink),
        matrix("chart", CERTS, remove),
        matrix("chart", DOCKER_CERTS, rewrite),
        matrix("chart", "/var/lib/spegel-gossip", remove),
        matrix("chart", "/run/containerd", remove),
        matrix("chart", "/var/lib/containerd", remove),
        matrix("k3s", "/var/lib/rancher/k3s/agent/etc", rewrite),
    ],
)
def test_a_pod_recovers_when_a_directory_that_it_mounts_is_replaced(lab, boot, platform, directory, change):
    nodes = boot(PLATFORMS.get(platform, CHART))
    node = nodes[0]
    if change is relink:
        node.path(f"{CERTS}.1").mkdir()
        node.path(CERTS).symlink_to("certs.d.1")
    lab.start_nodes(nodes=nodes)
    is_containerds = directory in {"/run/containerd", "/var/lib/containerd"}

    if is_containerds:
        node.containerd.stop()
    change(node.path(directory))
    if is_containerds:
        enable_cri([node])

    if "spegel-gossip" not in directory:  # which holds the admin socket
        assert node.problems() == []
        assert "has removed or replaced" in str(node.admin("/findings"))
    node.restart_container()
    node.wait_members("a", "b")
    assert herd_copies(lab, nodes) == 1
    wait_healthy(node)
    assert "has removed or replaced" not in str(node.admin("/findings"))


@pytest.mark.matrix
def test_a_pod_keeps_running_when_only_files_are_replaced(lab, boot):
    (node,) = boot(CHART, count=1)
    lab.start_nodes(nodes=[node])

    node.path("/etc/resolv.conf").unlink()
    node.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    enable_cri([node])  # which binds a new socket

    assert "has removed or replaced" not in str(node.admin("/findings"))
    wait_healthy(node)


@pytest.mark.matrix
def test_the_unit_recovers_when_its_directories_are_replaced(lab, boot):
    nodes = boot(PLATFORMS["unit"])
    node = nodes[0]
    lab.start_nodes(nodes=nodes)

    rewrite(node.path("/etc/containerd"))
    shutil.rmtree(node.path("/var/lib/spegel-gossip"))

    wait_until(lambda: lists_mirror(node, f"{CERTS}/_default/hosts.toml"), what="the entry", logs=[node.log])
    node.wait_members("a", "b")
    assert herd_copies(lab, nodes) == 1
    wait_healthy(node)


@pytest.mark.parametrize(
    "settings",
    [
        "containerd.discard_unpacked_layers = true",
        matrix("containerd.discard_unpacked_layers = true\ncontainerd.runtimes.runc.runtime_type = 'a.b.v2'"),
        matrix("containerd.disable_snapshot_annotations = false"),
        matrix("use_local_image_pull = true"),
        matrix("discard_unpacked_layers = true"),
        matrix("max_concurrent_downloads = 10"),
    ],
)
def test_peers_serve_whichever_settings_containerd_takes_from_a_version_2_file(lab, boot, settings):
    nodes = boot(platform_like("kubeadm", settings=settings, version=2))
    lab.start_nodes(nodes=nodes)

    assert herd_copies(lab, nodes) == 1
    wait_healthy(nodes[0])


@pytest.mark.matrix
def test_the_link_is_made_when_containerd_begins_to_need_it(lab, boot):
    nodes = boot(platform_like("kubeadm", settings="use_local_image_pull = true"))
    lab.start_nodes(nodes=nodes)

    for node in nodes:
        node.reconfigure(PLATFORMS["kubeadm"])

    for node in nodes:
        wait_until(node.path(f"{CERTS}:{DOCKER_CERTS}").exists, what="the link", logs=[node.log])
    assert herd_copies(lab, nodes) == 1
