"""A half-dead mirror does not hold up or fail a pull, and serves again once the fault is over."""

import itertools
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from lab import images
from lab.process import children, wait_until
from lab.sickness import LogPipe, StateDisk, few_descriptors, no_new_threads

NODES = 2

_seeds = itertools.count(6_300)


def held_image(lab, size=images.MIB):
    """Return a new image that the first node holds, and its reference."""
    image = images.image(seed := next(_seeds), [size, size])
    reference = lab.registry.push(image, f"team/sick{seed}", "v1")
    lab.nodes[0].containerd.pull(reference)
    for digest in image.digests:
        lab.nodes[1].wait_holders(digest, "a")
    return image, reference


def blobs_from_registry(lab, image, reference):
    """Pull on the second node."""
    lab.registry.forget()
    lab.nodes[1].containerd.pull(reference)
    assert lab.nodes[1].containerd.wrong_digests(image.digests) == []
    return sum(one.is_blob for one in lab.registry.requests())


def assert_recovers(lab):
    for node in lab.nodes:
        node.wait_members("a", "b")
    wait_until(lambda: blobs_from_registry(lab, *held_image(lab)) == 0, what="a pull from the peer")
    for node in lab.nodes:
        assert "Traceback" not in node.log.read_text()


def test_a_blocked_log_and_a_hung_state_disk_do_not_affect_pulls(lab):
    node = lab.nodes[1]
    with closing(StateDisk(node)) as disk:
        with closing(LogPipe(node)) as pipe:
            lab.start_nodes()
            with pipe.blocked(), disk.hung():
                assert blobs_from_registry(lab, *held_image(lab)) == 0
                node.cli("pause")
                assert blobs_from_registry(lab, *held_image(lab)) == 3
                node.cli("resume")
        assert_recovers(lab)
        assert node.metrics()["spegel_gossip_log_lines_dropped_total"] > 0
        assert node.stop() == 0


@pytest.mark.parametrize("sick", [pytest.param(0, marks=pytest.mark.matrix), 1], ids=["holder", "reader"])
def test_pulls_succeed_without_free_descriptors(lab, sick):
    lab.start_nodes()
    for free, held in [(free, held_image(lab)) for free in (20, 5, 3, 2, 1, 0)]:
        with few_descriptors(lab.nodes[sick].process.pid, free):
            blobs_from_registry(lab, *held)
    assert_recovers(lab)
    assert any("file descriptors" in one["summary"] for one in lab.nodes[sick].admin("/findings")["findings"])


@pytest.mark.parametrize(
    "was_connected",
    [pytest.param(True, marks=pytest.mark.matrix), False],
    ids=["again", "for the first time"],
)
def test_the_mirror_connects_to_containerd_with_few_free_descriptors(lab, was_connected):
    """gRPC needs four descriptors to start its runtime, and aborts the process without them."""
    holder, node = lab.nodes
    lab.start_nodes(nodes=lab.nodes if was_connected else [holder])
    node.containerd.kill()
    if not was_connected:
        node.start(seeds=[holder.address])
    node.wait_readiness_reason("start containerd")

    def connections():
        return node.log.read_text().count("connected to containerd")

    before = connections()
    with few_descriptors(node.process.pid, 3):
        node.containerd.start()
        wait_until(
            lambda: connections() > before,
            what="the connection",
            logs=[node.log],
            still_possible=node.process.is_running,
        )

    assert_recovers(lab)
    assert node.stop() == 0


@pytest.mark.matrix
@pytest.mark.parametrize("sick", [0, 1], ids=["holder", "reader"])
def test_pulls_succeed_without_new_threads(lab, sick):
    lab.start_nodes()
    first, second = held_image(lab), held_image(lab)
    node = lab.nodes[sick]
    with no_new_threads(node.process.pid):
        blobs_from_registry(lab, *first)
        node.containerd.kill()  # A new connection needs new threads.
        node.containerd.begin_start()
        node.containerd.wait_ready()
        node.wait_readiness_reason("process IDs")
        blobs_from_registry(lab, *second)
    assert_recovers(lab)


@pytest.mark.matrix
def test_a_node_starts_without_free_inodes(lab):
    holder, node = lab.nodes
    lab.start_nodes(nodes=[holder])
    with closing(StateDisk(node)) as disk:
        with disk.without_inodes():
            node.start(seeds=[holder.address])
            node.wait_ready()
            holder.wait_members("a", "b")
        assert_recovers(lab)


def test_a_pull_continues_at_the_registry_when_its_mirror_stops_in_mid_layer(lab):
    holder, node = lab.nodes
    lab.start_nodes()
    # The release must also work with a watchdog that has been restarted.
    wait_until(lambda: children(node.process.pid), what="the watchdog")
    (first,) = children(node.process.pid)
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: set(children(node.process.pid)) - {first}, what="another watchdog")
    node.log.write_text("")
    held = held_image(lab, 6 * images.MIB)
    holder.namespace.limit_bandwidth(20)
    with ThreadPoolExecutor() as threads:
        pull = threads.submit(blobs_from_registry, lab, *held)
        wait_until(lambda: node.containerd.ingested_bytes() >= images.MIB, what="the first bytes")
        node.process.signal(signal.SIGSTOP)
        assert pull.result() > 0
    holder.namespace.lift_bandwidth_limit()
    node.process.signal(signal.SIGCONT)
    assert_recovers(lab)
