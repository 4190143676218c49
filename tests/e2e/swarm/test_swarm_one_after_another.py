"""Nodes that pull one image at different times read from those that began before them."""

import threading
from contextlib import closing
from http import HTTPStatus

import pytest

from e2e import herds
from e2e.herds import Herd, Links
from lab import images
from lab.cluster import Lab
from lab.front import Front, delay
from lab.images import Artifact
from lab.once import assert_sent_once
from lab.process import wait_until
from spegel_gossip.swarm.slots import QUEUE_TIMEOUT

NODES = 4
LINKS = Links(registry=200.0, node=400.0)


def push(lab: Lab, image: Artifact, repository: str) -> str:
    """Run all nodes, and push an image to a registry whose link has a speed."""
    herds.start(lab)
    reference = lab.registry.push(image, repository)
    herds.limit(lab, LINKS)
    return reference


@pytest.mark.matrix  # test_swarm_who_fetches also starts its pulls one after another
def test_pulls_a_moment_apart_read_what_is_still_arriving(lab: Lab) -> None:
    image = images.image(910, [48 * images.MIB])
    with Herd(lab, image, push(lab, image, "herd/staggered")) as herd:
        for node in lab.nodes:
            herd.begin(node)
            herd.wait_for(2 * images.MIB, [node])
        herd.wait_ended()

    assert herd.result().failed == []
    assert_sent_once(image, herd.result().blob_bytes, lab.leases())


@pytest.mark.matrix
def test_a_warm_roll_out_asks_the_registry_for_no_blob(lab: Lab) -> None:
    image = images.image(920, [16 * images.MIB] * 2)
    reference = push(lab, image, "herd/warm")
    first, *others = lab.nodes
    first.containerd.pull(reference)
    for node in others:
        node.wait_holders(reference, first.name)
    lab.registry.forget()

    with Herd(lab, image, reference) as herd:
        herd.begin(*others)
        herd.wait_ended()

    assert herd.result().failed == []
    assert herd.result().blob_bytes == 0


@pytest.mark.matrix
def test_one_node_that_pulls_alone_fetches_everything_once(lab: Lab) -> None:
    image = images.image(930, [8 * images.MIB] * 3)
    alone = lab.nodes[3]

    with Herd(lab, image, push(lab, image, "herd/alone")) as herd:
        herd.begin(alone)
        herd.wait_ended()

    assert herd.result().failed == []
    assert herd.result().egress == 1.0
    assert sum(value for name, value in alone.metrics().items() if name.endswith("_yields_total")) == 0


@pytest.mark.matrix  # tests/simulation has the same case
@pytest.mark.parametrize("status", [403, 429])
def test_a_node_that_waited_for_a_refused_layer_reports_the_registrys_status(lab: Lab, status: int) -> None:
    """The second node's own lease has no byte for a while, which must not end its other request."""
    first, second = lab.nodes[:2]
    _, refused, delayed = images.image(940 + status, [images.MIB] * 2).blobs
    layers = [(blob, blob.digest) for blob in (refused, delayed)]
    names = [
        lab.registry.push(images.image_of(layers[:count], f"{status}-{count}", "amd64"), f"herd/of{count}")
        for count in (1, 2)
    ]
    herds.start(lab)

    def rule(request):
        if request.method == "GET" and request.path.endswith(str(delayed.digest)):
            delay(5 * QUEUE_TIMEOUT)(request)
            has_waited.set()
        elif request.method == "GET" and request.path.endswith(str(refused.digest)):
            has_waited.wait(20)
            return status
        return None

    has_waited, logs = threading.Event(), [lab.directory / f"refused-{one}.log" for one in (1, 2)]
    with closing(Front(lab.registry)) as front, front.intercepting(rule):
        pulls = [first.containerd.begin_pull(names[0], log=logs[0])]
        wait_until(lambda: str(refused.digest) in str(front.requests), what="the first lease")
        pulls.append(second.containerd.begin_pull(names[1], log=logs[1]))
        wait_until(lambda: not any(pull.is_running() for pull in pulls), what="the pulls to fail")

    for log in logs:
        assert f"{status} {HTTPStatus(status).phrase}" in log.read_text().strip().splitlines()[-1]
