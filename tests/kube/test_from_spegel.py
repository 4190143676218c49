"""From the real Spegel and back, while every node keeps pulling (docs/install/from-spegel.md)."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from kube.documents import code_block
from kube.release import IMAGE, Release
from kube.spegel import BACKUP, Spegel
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB
from lab.node import MIRROR_PORT
from lab.process import wait_until

CLUSTER = {"containerd": "2.4.4"}
OURS = f"127.0.0.1:{MIRROR_PORT}"
ORIGINAL = 'server = "https://other.lab"\n\n[host."https://cache.lab"]\ncapabilities = ["pull"]\n'
SEEDS = itertools.count(4000)


def new_image(cluster):
    seed = next(SEEDS)
    image = program_image(program("pause"), layers={seed: MIB})
    return image, cluster.push(image, f"team/step-{seed}", "v1")


@contextmanager
def pulling(cluster):
    """Pull one new image after another on all nodes, without retries. A failed pull fails the block."""
    done = threading.Event()

    def pull():
        while not done.wait(0.5):
            _, reference = new_image(cluster)
            for node in cluster.nodes:
                node.pull(reference)

    with ThreadPoolExecutor() as pool:
        puller = pool.submit(pull)
        try:
            yield
        finally:
            done.set()
        puller.result()


def is_shared(cluster):
    """Whether a new image that one node has pulled reaches the others without the registry's blobs."""
    image, reference = new_image(cluster)
    first, *others = cluster.nodes
    first.pull(reference)
    before = cluster.registry.blob_bytes(image)
    for node in others:
        node.pull(reference)
    return cluster.registry.blob_bytes(image) == before


@pytest.fixture
def spegels(cluster):
    nodes = cluster.nodes
    for node in nodes:
        node.machine.write(node.runtime.hosts / "other.lab/hosts.toml", ORIGINAL)
    spegels = {node: Spegel(node, seed=nodes[number - 1]) for number, node in enumerate(nodes)}
    yield spegels
    for spegel in spegels.values():
        spegel.stop()


def test_no_pull_fails_on_the_way_from_spegel_and_back(cluster, spegels):
    release = Release(cluster, IMAGE)
    release.remember_hosts()
    first, *others = cluster.nodes

    def mirrors(node):
        text = node.hosts_files().get("_default/hosts.toml", b"").decode()
        return sorted((url for url in (OURS, spegels[node].url) if url in text), key=text.index)

    def install_spegel():
        for spegel in spegels.values():
            spegel.start()
        for spegel in spegels.values():
            spegel.wait_ready()
        wait_until(lambda: is_shared(cluster), what="Spegel to share an image")

    install_spegel()
    with pulling(cluster):
        release.install()
        spegels[first].start()  # A restart deletes our entry.
        wait_until(
            lambda: all(mirrors(node) == [OURS, spegel.url] for node, spegel in spegels.items()),
            what="our mirror to come before Spegel",
        )
        assert "uninstall Spegel" in " ".join(release.command(first, "hosts", "show").split())
        assert is_shared(cluster)
        release.command(first, "doctor", "--cluster")

        for node in others:
            spegels[node].uninstall()
        spegels[first].stop()  # On this node, Spegel is removed without its hook.
        first.machine.run("sh", "-c", code_block("docs/install/from-spegel.md", "_backup"))
        wait_until(lambda: all(mirrors(node) == [OURS] for node in spegels), what="only our mirror to remain")
        assert not any(node.machine.path(node.runtime.hosts / BACKUP).exists() for node in spegels)
        assert is_shared(cluster)

        release.uninstall()
        assert release.changed_nodes() == []
        install_spegel()

    for spegel in spegels.values():
        spegel.uninstall()
    assert release.changed_nodes() == []
