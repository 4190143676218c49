"""Builds inside pods get their bases from the cluster, which downloads each base once."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from e2e.pods.builders import MB, SEEDS, base_image, bases, size_of, wait_stored
from lab import images, kubelet
from lab.containerd import BOTH
from lab.process import wait_until
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService

CONTAINERD_VERSIONS = BOTH
IS_STOCK = True

CLIENTS = [
    "skopeo",
    *(pytest.param(one, marks=pytest.mark.matrix) for one in ("buildkit", "buildah", "dockerd")),
]


@pytest.fixture
def pod(served_pod):
    return served_pod


def image_id(image):
    return image.blobs[0].digest


@pytest.mark.parametrize("client", CLIENTS)
def test_builds_on_three_nodes_cost_one_pull_and_one_copy_and_outlast_the_registry(pod, client):
    own, other = base_image(3 * MB, 2 * MB, 2_000), base_image(architecture="arm64")
    name = pod.push(index := images.index_of({"amd64": own, "arm64": other}))
    build, nodes = getattr(pod, client), pod.lab.nodes

    with pod.slow_registry(40), ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(lambda node: build(node, name), nodes))
    wait_until(lambda: any(index.root.digest in bases(node) for node in nodes), what="a stored base")
    build(nodes[0], name)

    assert pod.counted_pulls(index) == 1
    assert size_of(own) <= pod.registry.blob_bytes(index) < 1.01 * size_of(own)
    assert not pod.own_requests()
    pod.registry.stop()
    for node in nodes:
        build(node, name)


def test_a_moved_tag_counts_at_once_and_in_an_outage(pod):
    a, b, c = pod.lab.nodes
    old, new = base_image(), base_image()
    name = pod.push(old, "library/moving")
    assert pod.skopeo(a, name) == image_id(old)

    pod.push(new, "library/moving")

    assert pod.skopeo(b, name) == image_id(new)
    wait_stored(b, new)
    c.wait_holders(new.root.digest, b.name)
    pod.registry.stop()
    assert [pod.skopeo(node, name) for node in (a, c)] == [image_id(new)] * 2


def test_a_build_from_a_tags_old_digest_does_not_become_that_tag(pod):
    a = pod.lab.nodes[0]
    old, new = base_image(), base_image()
    name = pod.push(old, "library/pinned")
    assert pod.get(a, name)[0] == 200
    pod.push(new, "library/pinned")
    pod.skopeo(a, name)
    wait_stored(a, new)

    assert pod.skopeo(a, f"docker.io/library/pinned@{old.root.digest}") == image_id(old)
    wait_stored(a, old)

    with closing(ContainerdService(ContainerdConfig(address=a.containerd.socket))) as service:
        tagged = {str(one.target.digest) for one in service.images() if str(one.tag) == name}
    assert tagged == {new.root.digest}


def test_a_rate_limit_does_not_stop_a_build(pod):
    a, b, _ = pod.lab.nodes
    name = pod.push(image := base_image())
    pod.skopeo(a, name)
    b.wait_holders(image.root.digest, a.name)

    pod.registry.tokens.anonymous_failure = 429

    assert pod.skopeo(b, name) == image_id(image)


def test_an_image_that_a_node_has_pulled_is_relayed_and_not_stored(pod):
    a, b, _ = pod.lab.nodes
    name = pod.push(image := base_image(MB, MB))
    assert not kubelet.pull(a, name).error
    for digest in image.digests:
        b.wait_holders(digest, a.name)
    pod.registry.forget()
    before = b.metrics()

    assert pod.skopeo(b, name) == image_id(image)

    assert (pod.counted_pulls(image), pod.registry.blob_bytes(image)) == (0, len(image.blobs))
    assert image.digests.isdisjoint(b.containerd.digests())
    sent = {key: b.metrics()[key] - before[key] for key in before if key.endswith("_sent_bytes_total")}
    assert sent["spegel_gossip_pod_sent_bytes_total"] == size_of(image) + image.root.size + len("{}")
    assert sent["spegel_gossip_registry_sent_bytes_total"] == 0


def test_a_base_serves_pulls_but_no_pod_can_start_from_it_without_one(pod):
    a, b, _ = pod.lab.nodes
    name = pod.push(image := base_image(MB))
    pod.skopeo(a, name)
    wait_stored(a, image)
    b.wait_holders(image.root.digest, a.name)
    pod.registry.forget()

    assert kubelet.names(a, name) is kubelet.names(a, image_id(image)) is None
    assert [kubelet.pull(node, name).image_id for node in (b, a)] == [image_id(image)] * 2
    assert pod.registry.blob_bytes(image) < 100


def test_another_platform_and_an_artifact_are_served(pod):
    a = pod.lab.nodes[0]
    arm = base_image(architecture="arm64")
    name = pod.push(index := images.index_of({"amd64": base_image(), "arm64": arm}))
    artifact = images.artifact(next(SEEDS))

    assert pod.skopeo(a, name, "--override-arch=arm64") == image_id(arm)
    assert pod.skopeo(a, pod.push(artifact)) == image_id(artifact)

    assert not pod.own_requests()
    wait_stored(a, index)
    assert artifact.root.digest not in bases(a)


def test_a_node_serves_the_layers_of_a_manifest_that_another_node_has_served(pod):
    a, b, _ = pod.lab.nodes
    name = pod.push(image := base_image())

    assert pod.get(a, name) == (200, image.root.head)
    assert pod.get(b, name, image.blobs[1]) == (200, image.blobs[1].head)


def test_images_explain_and_doctor_tell_of_a_base(pod):
    a, b, _ = pod.lab.nodes
    name = pod.push(image := base_image())
    pod.skopeo(a, name)
    wait_stored(a, image)

    wait_until(lambda: "base for builds in pods" in b.cli("images", name), what="the base in `images`")
    assert "builds in pods: served from this node's stored base" in a.cli("explain", name)
    assert "--pod-image does not list" in a.admin("/explain", image="quay.io/team/app:1")["pods"]
    assert "serving builds in pods on" in json.dumps(a.admin("/findings"))
