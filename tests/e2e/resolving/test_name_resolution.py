"""Pulls through CRI end as they do on a node without a mirror, and succeed when the registry is down."""

import gzip
import itertools
import random
from contextlib import closing, contextmanager

import pytest

from e2e.resolving.scenes import REFUSED, SEEDS, Scene, result
from lab import images
from lab.containerd import BOTH
from lab.kubelet import enable_cri, pull
from lab.node import MIRROR_PORT
from lab.process import wait_until
from lab.registry import HOST
from lab.tokens import LOGIN, TokenService

CONTAINERD_VERSIONS = BOTH


@pytest.fixture(scope="module")
def tokens(shared_lab):
    url = shared_lab.registry.url
    (shared_lab.nodes[2].hosts / HOST / "hosts.toml").write_text(f'server = "{url}"\n[host."{url}"]\n')
    enable_cri(shared_lab.nodes)
    with closing(TokenService(shared_lab.registry.namespace, shared_lab.directory)) as service:
        Scene(shared_lab, service).restart_mirrors()
        yield service


@pytest.fixture
def scene(shared_lab, tokens, request):
    auth = getattr(request, "param", "bearer")
    shared_lab.registry.start(is_private=auth == "basic", tokens=tokens if auth == "bearer" else None)
    return Scene(shared_lab, tokens)


any_auth = pytest.mark.parametrize(
    "scene",
    [*(pytest.param(one, marks=pytest.mark.matrix) for one in ("none", "basic")), "bearer"],
    indirect=True,
)


@any_auth
def test_moved_and_deleted_tags_follow_the_registry(scene):
    for tag in ("1.27", "latest"):
        scene.hold(tag)
        new = scene.push(tag)
        assert scene.compare(tag) == result(new)

    scene.registry.delete_tag(scene.repository, "1.27")
    assert scene.compare("1.27") == REFUSED


@any_auth
def test_a_local_tag_or_an_import_for_another_platform_does_not_replace_the_registrys_image(scene):
    other = Scene(scene.lab, scene.tokens)
    other.hold("v1")
    real = scene.push("2.0")
    scene.holder.containerd.ctr("images", "tag", other.name("v1"), scene.name("2.0"))
    seed = next(SEEDS)
    both = scene.push("multi", images.index(seed))
    scene.import_image("multi", images.image(seed, [0, 0], architecture="arm64"))
    scene.puller.wait_holders(scene.name("2.0"), "a")

    assert scene.compare("2.0") == result(real)
    assert scene.compare("multi") == result(both)


def test_a_private_image_needs_credentials_and_its_bytes_come_from_the_peer(scene):
    image = scene.hold("v1", images.index(next(SEEDS)))
    scene.registry.forget()

    for tag, login in itertools.product(("v1", image.root.digest), (None, ("lab", "wrong"))):
        assert scene.compare(tag, login) == REFUSED
    assert scene.compare("v1") == result(image)

    requests = scene.registry.requests(client=scene.puller.address)
    downloads = {
        one.path.rpartition("/")[2] for one in requests if one.method == "GET" and one.path != "/v2/"
    }
    assert downloads == {image.root.digest, image.manifests[0].digest}


def test_under_fallback_an_import_is_shared_only_in_an_outage_and_hides_no_pulled_image(
    scene,
):
    real = scene.hold("v2")
    scene.import_image("v2", images.image(next(SEEDS)))
    scene.import_image("v1", imported := images.image(next(SEEDS)))
    assert scene.compare("v1") == REFUSED

    scene.registry.stop()

    assert pull(scene.puller, scene.name("v1")) == result(imported)
    assert pull(scene.puller, scene.name(imported.root.digest)) == result(imported)
    assert pull(scene.puller, scene.name("v2")) == result(real)


def test_a_private_digest_is_not_served_under_a_made_up_registry(scene):
    image = scene.hold("v1")
    folder = scene.puller.hosts / "made-up.lab"
    folder.mkdir()
    (folder / "hosts.toml").write_text(
        f'server = "http://127.0.0.1:1"\n[host."http://127.0.0.1:{MIRROR_PORT}"]\n'
    )

    assert pull(scene.puller, f"made-up.lab/{scene.repository}@{image.root.digest}") == REFUSED


@contextmanager
def outage(scene):
    scene.registry.stop()
    try:
        yield
    finally:
        scene.registry.start(tokens=scene.tokens)


def test_in_an_outage_the_cluster_serves_what_the_registry_confirmed_last(scene):
    old = scene.hold("latest")
    assert pull(scene.puller, scene.name("latest"), LOGIN) == result(old)
    new, pinned = scene.hold("latest"), scene.hold("v1")
    before = scene.puller.metrics()["spegel_gossip_registry_fallbacks_total"]

    with outage(scene):
        assert pull(scene.puller, scene.name("latest")) == result(new)
        assert pull(scene.puller, scene.name(pinned.root.digest)) == result(pinned)
        assert f"{HOST} is considered down" in scene.findings(scene.puller)
        assert scene.puller.metrics()["spegel_gossip_registry_fallbacks_total"] == before + 2

    wait_until(
        lambda: pull(scene.puller, scene.name("v1")) == REFUSED, what="the registry to decide", logs=[]
    )


def test_an_image_whose_layer_containerd_skipped_pulls_in_an_outage(scene):
    layer, diff_id = images.layer(random.Random(next(SEEDS)), 5_000, compressed=True)
    again = images.Blob.of(layer.media_type, gzip.compress(gzip.decompress(layer.head), mtime=1))
    base = scene.hold("base", images.image_of([(layer, diff_id)], "base", "amd64"))
    app = scene.hold("app", images.image_of([(again, diff_id)], "app", "amd64"))
    assert again.digest not in scene.holder.containerd.digests()

    with outage(scene):
        assert pull(scene.holder, scene.name("app")) == result(app)
        assert pull(scene.puller, scene.name("base")) == result(base)
        assert pull(scene.puller, scene.name("app")) == result(app)


def test_blocked_probes_are_no_outage_once_containerd_has_reached_the_registry(scene, request):
    # A firewall rejects the connections of the mirrors' group to the registry.
    rule = f"OUTPUT -d {scene.registry.namespace.address} -m owner --gid-owner 4242 -j REJECT".split()
    request.addfinalizer(scene.restart_mirrors)
    with pytest.MonkeyPatch.context() as patch:
        for node in (scene.holder, scene.puller):
            node.namespace.run("iptables", "-I", *rule)
            patch.setattr(node, "wrapper", ("setpriv", "--regid=4242", "--clear-groups", "--"))
        scene.restart_mirrors()
    image = scene.hold("v1")

    assert scene.compare("v1", None) == REFUSED
    assert scene.compare("v1") == result(image)
    assert f"containerd reaches {HOST} but the mirror's probes do not" in scene.findings(scene.holder)
