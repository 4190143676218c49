"""What the mirror knows about images that a real containerd downloads, but cannot unpack or run."""

import itertools
import os
import random
import threading
from contextlib import closing

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.front import Front
from lab.pacing import PacedDecompressor
from lab.process import wait_until

pytestmark = pytest.mark.matrix

CONTAINERD_VERSIONS = BOTH
NODES = 1
SEEDS = itertools.count(16400)


@pytest.fixture(scope="module")
def node(shared_lab):
    (node,) = shared_lab.nodes
    programs = node.directory / "bin"
    PacedDecompressor(programs, 100_000)
    node.containerd.environment = {"PATH": f"{programs}:{os.environ['PATH']}"}
    kubelet.enable_cri([node])
    shared_lab.start_nodes()
    return node


def push(lab, image, repository="team/app"):
    return lab.registry.push(image, repository, f"v{next(SEEDS)}")


def ending_with(layer, diff_id):
    """The first layer is slow to unpack, so that the mirror sees every download end before the failure."""
    first = images.layer(random.Random(next(SEEDS)), 200_000, compressed=True)
    return images.image_of([first, (layer, diff_id)], "invalid", "amd64")


def with_wrong_diff_id():
    layer, _ = images.layer(random.Random(next(SEEDS)))
    return ending_with(layer, "sha256:" + "1" * 64)


def with_bad_tar():
    junk = images.Blob.of(images.LAYER, random.Random(next(SEEDS)).randbytes(2000))
    return ending_with(junk, junk.digest)


def other_pulls(node):
    return node.admin("/explain", image="registry.lab/team/queued:v1").get("other_pulls", [])


@pytest.mark.parametrize("image", [with_wrong_diff_id, with_bad_tar])
def test_a_pull_that_has_failed_in_unpacking_is_not_running(shared_lab, node, image):
    name = push(shared_lab, image())
    assert kubelet.pull(node, name).error
    node.containerd.collect_garbage()

    node.wait_pull(name, "failed")

    findings = node.cli_json("doctor", name)["findings"]
    causes = {one["image_cause"]["code"] for one in findings if "image_cause" in one}
    assert causes - {"bypass"} == {"unpack-failed"}  # The node has no peers.
    assert other_pulls(node) == []


@pytest.mark.parametrize("is_collected", [True, False], ids=["its blobs are deleted", "its blobs remain"])
def test_a_stalled_pull_is_running_beside_a_failed_one(shared_lab, node, is_collected):
    image, resumed = images.image(next(SEEDS)), threading.Event()
    invalid = with_bad_tar()
    failed, stalled = push(shared_lab, invalid, "team/invalid"), push(shared_lab, image)

    def stall(request):
        if image.blobs[-1].digest in request.path:
            resumed.wait()

    with closing(Front(shared_lab.registry)) as front, front.intercepting(stall):
        assert kubelet.pull(node, failed).error
        node.containerd.collect_garbage()
        if not is_collected:
            node.containerd.ingest(invalid.root)
            node.containerd.ingest(invalid.blobs[0])
        with kubelet.pulling(node, stalled) as pulling:
            try:
                node.wait_pull(stalled, "stopped")
                running = other_pulls(node)
            finally:
                resumed.set()
            kubelet.outcome_of(pulling)

    assert running == [stalled]


def test_slow_unpacking_is_no_failure(shared_lab, node):
    name = push(shared_lab, images.image(next(SEEDS), [200_000] * 4, compressed=True))
    states = set()

    with kubelet.pulling(node, name) as pulling:

        def is_done():
            states.add(node.pull_record(name).get("state"))
            return pulling.done()

        wait_until(is_done, what="the pull", logs=[node.log])
        assert kubelet.outcome_of(pulling).image_id

    assert "unpacking" in states
    assert "failed" not in states


def test_a_helm_chart_is_named_by_its_type(shared_lab, node):
    chart, image = push(shared_lab, images.helm_chart(1)), push(shared_lab, images.image(next(SEEDS)))
    for name in (chart, image):
        node.containerd.fetch(name)
        node.wait_holders(name, node.name)

    assert node.admin("/explain", image=chart)["artifact_type"] == images.HELM_CONFIG
    assert "artifact_type" not in node.admin("/explain", image=image)
