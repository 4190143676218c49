"""A pod gets only what the registry gives to anyone, from listed repositories, and only if it is a pod.

The registry wants a login for every repository outside `public/`.
"""

import json
from contextlib import closing

import pytest

from e2e.clients.programs import succeeds
from e2e.pods.builders import SEEDS, base_image, bases, wait_stored
from lab import images, kubelet
from lab.process import wait_until
from lab.tokens import LOGIN
from lab.warming import wait_finding

IS_STOCK = True
NODES = 2

POLICIES = [
    "public",
    *(pytest.param(one, marks=pytest.mark.matrix) for one in ("login", "fallback", "cluster", "registry")),
]


def public_repository():
    return f"public/base{next(SEEDS)}"


def with_layer(image, descriptor):
    """Return an image whose manifest lists one more layer."""
    document = json.loads(image.root.head)
    document["layers"].append(descriptor)
    return images.Artifact((images.Blob.of(images.MANIFEST, json.dumps(document).encode()),), image.blobs)


def push_without(pod, image, repository, withheld):
    """Push an image that lists content which its repository lacks."""
    name = pod.push(image, repository)
    for digest in withheld:
        pod.registry.unlink(repository, digest)
    return name


def statuses(pod, name, image):
    """Ask every node for each of an image's digests, under both paths."""
    parts = (*image.manifests, *image.blobs)
    kinds = ("manifests", "blobs")
    return {
        pod.get(node, name, part, kind=kind)[0] for node in pod.lab.nodes for part in parts for kind in kinds
    }


@pytest.mark.parametrize("policy", POLICIES)
def test_no_pod_gets_a_private_image_under_any_name(pod, lab, policy):
    lab.registry.start(is_private=True)
    pod.start_mirrors(f"--resolve-policy=.={policy}")
    a, b = lab.nodes
    private, own = base_image(), base_image()
    name = pod.push(private, f"team/app{next(SEEDS)}")
    assert not kubelet.pull(a, name, LOGIN).error
    b.wait_holders(private.blobs[1].digest, a.name)
    listing = with_layer(base_image(), private.blobs[1].descriptor())
    listing = images.Artifact(listing.manifests, (*listing.blobs, private.blobs[1]))
    by_manifest = push_without(pod, listing, public_repository(), private.digests)
    index = images.index_of({"amd64": own, "arm64": private})
    by_index = push_without(pod, index, public_repository(), private.digests)

    assert pod.skopeo(a, by_index) == own.blobs[0].digest
    if policy != "registry":
        wait_stored(a, index)

    def assert_nothing_leaks():
        for node in lab.nodes:
            assert pod.get(node, name)[0] == pod.get(node, by_manifest)[0] == 404
            assert not succeeds(pod.skopeo, node, by_index, "--override-arch=arm64")
        for one in (name, by_manifest, by_index):
            assert statuses(pod, one, private) == {404}

    assert_nothing_leaks()
    assert not succeeds(pod.skopeo, b, name)
    for node in lab.nodes:  # The mirrors forget the registry's refusals.
        node.stop()
    pod.start_mirrors(f"--resolve-policy=.={policy}")
    lab.registry.stop()
    if policy != "registry":
        wait_until(lambda: succeeds(pod.skopeo, b, by_index), what="the base in the outage", logs=[b.log])
    assert_nothing_leaks()


@pytest.mark.parametrize("policy", POLICIES[:-1])
def test_a_repository_that_turns_private_stays_closed_in_an_outage(pod, lab, policy):
    pod.start_mirrors(f"--resolve-policy=.={policy}")
    a, b = lab.nodes
    name = pod.push(image := base_image())
    pod.skopeo(a, name)
    b.wait_holders(image.root.digest, a.name)

    lab.registry.start(is_private=True)

    assert not succeeds(pod.skopeo, a, name)
    assert pod.get(a, name, image.blobs[1])[0] == 404
    wait_until(lambda: "has refused" in b.admin("/explain", image=name)["pods"], what="the refusal to spread")
    lab.registry.stop()
    assert pod.get(b, name)[0] == pod.get(a, name)[0] == 404
    assert statuses(pod, name, image) == {404}


def test_a_login_of_the_node_opens_nothing(pod, lab):
    lab.registry.start(is_private=True)
    a = lab.nodes[0]
    table = '[plugins."io.containerd.cri.v1.images".registry.configs."registry-1.docker.io".auth]'
    a.containerd.more_config = f'{table}\nusername = "{LOGIN[0]}"\npassword = "{LOGIN[1]}"\n'
    kubelet.enable_cri([a])
    pod.start_mirrors()
    held, absent = base_image(), base_image()
    names = [pod.push(image, f"team/app{next(SEEDS)}") for image in (held, absent)]
    try:
        assert not kubelet.pull(a, names[0]).error

        for name, image in zip(names, (held, absent), strict=True):
            assert not succeeds(pod.skopeo, a, name)
            assert statuses(pod, name, image) == {404}
        assert absent.digests.isdisjoint(a.containerd.digests())
    finally:
        a.containerd.more_config = ""
        kubelet.enable_cri([a])


def test_a_pod_cannot_send_a_node_to_a_host_of_its_choice(pod, lab):
    pod.start_mirrors()
    a, port = lab.nodes[0], 21501
    pod.push(base_image(), "unlisted/app")
    layer = base_image().blobs[1]
    url = f"http://{pod.namespace.address}:{port}/layer"
    foreign = with_layer(base_image(), layer.descriptor(urls=[url]))
    name = pod.push(images.Artifact(foreign.manifests, (*foreign.blobs, layer)))
    lab.registry.forget()

    with closing(pod.namespace.listen(port)) as listener:
        for unlisted in (
            "docker.io/unlisted",
            "registry.lab/library",
            f"{pod.namespace.address}:{port}/library",
        ):
            assert pod.get(a, f"{unlisted}/app:1")[0] == pod.get(a, f"{unlisted}/app:1", layer)[0] == 404
        assert not [one for one in lab.registry.requests() if "/app/" in one.path]
        pod.skopeo(a, "docker.io/unlisted/app:1")
        status, body = pod.get(a, name)

        assert (status, b"other hosts" in body) == (404, True)
        assert foreign.root.digest not in bases(a)
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_only_the_client_that_got_an_index_gets_its_manifest_with_urls(pod, lab):
    """That client cannot turn to the registry any more. Every other one still can."""
    a, b = lab.nodes
    pod.start_mirrors()
    foreign = with_layer(base_image(), base_image().blobs[1].descriptor(urls=["http://192.0.2.1/layer"]))
    name = pod.push(images.index_of({"amd64": base_image(), "arm64": foreign}))

    assert pod.get(a, name)[0] == 200

    status, body = pod.get(a, name, foreign.root, kind="manifests", namespace=b.namespace)
    assert (status, b"other hosts" in body) == (404, True)
    assert pod.get(a, name, foreign.root, kind="manifests") == (200, foreign.root.head)


def test_only_pods_and_nodes_are_served(pod, lab):
    pod.start_mirrors()
    a, b = lab.nodes
    name = pod.push(image := base_image())
    stranger = lab.registry.namespace

    assert pod.get(a, name) == pod.get(a, name, namespace=b.namespace) == (200, image.root.head)
    assert pod.get(a, name, namespace=stranger)[0] == 403
    wait_finding(a, f"has refused a request from {stranger.address}")


@pytest.mark.parametrize("client", ["skopeo", pytest.param("buildkit", marks=pytest.mark.matrix)])
def test_a_client_outside_the_ranges_builds_from_the_registry(pod, lab, client):
    a = lab.nodes[0]
    flags = ("--pod-image=docker.io/", "--pod-client=192.0.2.0/24", "--pod-listen=0.0.0.0:21504")
    lab.start_nodes(*flags, nodes=[a])
    name = pod.push(base_image())

    getattr(pod, client)(a, name)

    assert {one.client for one in lab.registry.requests() if one.is_blob} == {pod.namespace.address}


def test_no_port_opens_by_default(pod, lab):
    a = lab.nodes[0]
    lab.start_nodes("--pod-listen=0.0.0.0:21504", nodes=[a])

    with pytest.raises(ConnectionRefusedError):
        pod.get(a, "docker.io/library/base:1")
    assert not [name for name in a.metrics() if name.startswith("spegel_gossip_pod_")]
