"""A node keeps running when containerd restarts, dies or loses its socket."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

from lab import images
from lab.cluster import Lab
from lab.containerd import BOTH
from lab.node import Node
from lab.process import wait_until

CONTAINERD_VERSIONS = BOTH


@contextmanager
def killed(node: Node) -> Iterator[None]:
    node.containerd.kill()
    try:
        yield
    finally:
        node.containerd.start()


@contextmanager
def stopped(node: Node) -> Iterator[None]:
    node.containerd.stop()
    try:
        yield
    finally:
        node.containerd.start()


@contextmanager
def forbidden(node: Node) -> Iterator[None]:
    directory = node.containerd.socket.parent
    mode = directory.stat().st_mode
    directory.chmod(0)
    try:
        # Removing the permission does not affect an open connection, so restart containerd too.
        node.containerd.kill()
        node.containerd.start()
        yield
    finally:
        directory.chmod(mode)


@contextmanager
def moved(node: Node) -> Iterator[None]:
    node.containerd.kill()
    directory = node.containerd.socket.parent
    aside = directory.with_name("run-aside")
    directory.rename(aside)
    try:
        yield
    finally:
        aside.rename(directory)
        node.containerd.start()


OUTAGES: list[Callable[[Node], AbstractContextManager[None]]] = [stopped, killed, forbidden, moved]


@pytest.mark.parametrize(
    "outage",
    [
        pytest.param(stopped, marks=pytest.mark.matrix),
        killed,
        pytest.param(forbidden, marks=pytest.mark.matrix),
        pytest.param(moved, marks=pytest.mark.matrix),
    ],
)
def test_a_node_serves_from_disk_while_containerd_is_down_and_then_reconnects(
    lab: Lab, outage: Callable[[Node], AbstractContextManager[None]]
) -> None:
    a, b = lab.nodes[:2]
    seed = 500 + OUTAGES.index(outage)
    image = images.image(seed, [0, images.MIB])
    reference = lab.registry.push(image, f"team/app{seed}", "v1")
    lab.start_nodes(nodes=[a, b])
    a.containerd.pull(reference)
    b.wait_holders(reference, "a")
    lab.registry.stop()

    with outage(a):
        a.wait_containerd(is_connected=False)
        status, body = a.readiness()
        assert status == 200
        assert "containerd" in " ".join(body["reasons"])
        b.containerd.pull(reference)
        assert b.containerd.wrong_digests(image.digests) == []
        assert a.process.is_running()

    a.wait_containerd(is_connected=True)
    assert a.is_ready()
    # The node tracks containerd's content again.
    lab.registry.start()
    later = images.image(seed + 10, [0, 100_000])
    reference = lab.registry.push(later, f"team/app{seed}", "v2")
    a.containerd.pull(reference)
    b.wait_holders(reference, "a")
    lab.registry.stop()
    b.containerd.pull(reference)
    assert b.containerd.wrong_digests(later.digests) == []


def test_a_node_starts_before_its_containerd(lab: Lab) -> None:
    a, b = lab.nodes[:2]
    image = images.image(520, [0, 100_000])
    reference = lab.registry.push(image, "team/before", "v1")
    a.containerd.pull(reference)
    a.containerd.kill()
    lab.start_nodes(nodes=[a, b])
    a.wait_containerd(is_connected=False)
    assert "containerd" in " ".join(a.readiness()[1]["reasons"])

    a.containerd.start()
    a.wait_containerd(is_connected=True)
    b.wait_holders(reference, "a")
    # Both nodes hold images of this registry, and the first probe serves the whole cluster.
    probes = "spegel_gossip_registry_probes_total"
    wait_until(lambda: any(node.metrics().get(probes) for node in (a, b)), what="a probe of the registry")
    lab.registry.stop()
    b.containerd.pull(reference)
    assert b.containerd.wrong_digests(image.digests) == []
