"""A pod sends containerd to the mirror's address, and names another team's private repository there."""

import itertools
import json
from contextlib import closing

import pytest

from lab import images
from lab.containerd import BOTH
from lab.front import Front
from lab.kubelet import enable_cri, pull
from lab.node import MIRROR_PORT
from lab.registry import HOST
from lab.tokens import LOGIN

NODES = 2
IS_STOCK = True
CONTAINERD_VERSIONS = BOTH
pytestmark = pytest.mark.differs_by_version

MIRROR = f"http://127.0.0.1:{MIRROR_PORT}"
_seeds = itertools.count(16_800)


class Scene:
    """Node a has a private layer. A pod on node b has an image of its own, which lists that layer."""

    def __init__(self, lab, front):
        self.lab, self.front, self.node = lab, front, lab.nodes[1]
        self._blocked_earlier = self._blocks_in_log()
        self.private = images.image(next(_seeds))
        self.layer = self.private.blobs[1]
        self.name = lab.registry.push(self.private, "team/app", "v1")
        self.by_ns = f"{MIRROR}/v2/team/app/blobs/{self.layer.digest}?ns={HOST}"
        assert pull(lab.nodes[0], self.name, LOGIN).image_id
        self.node.wait_holders(self.name, "a")

    def steer(self, way, url):
        """Pull the pod's own image, and return whether its node then has the private layer."""
        layer = self.layer.descriptor(**({"urls": [url]} if way == "urls" else {}))
        config = images.image_of([(self.layer, self.layer.digest)], "own", "amd64").blobs[0]
        document = {"schemaVersion": 2, "mediaType": images.MANIFEST, "config": config.descriptor()}
        manifest = images.Blob.of(images.MANIFEST, json.dumps(document | {"layers": [layer]}).encode())

        def own_registry(request):
            if request.path.endswith(self.layer.digest):
                # After a second redirect within one host, older releases of Go send the cookie again.
                is_first = "/again/" not in request.path
                return 307, {"Location": f"/again/{self.layer.digest}" if is_first else url}, b""
            blob = manifest if request.is_manifest else config
            return 200, {"Content-Type": blob.media_type, "Docker-Content-Digest": blob.digest}, blob.head

        self.front.rule = own_registry
        outcome = pull(self.node, f"own.lab/own/app{next(_seeds)}:v1")
        has_layer = self.layer.digest in self.node.containerd.digests()
        assert has_layer == bool(outcome.image_id), outcome.error
        return has_layer

    def _blocks_in_log(self):
        return self.node.containerd.log.read_text().count("callscreen")

    @property
    def blocked(self):
        """How often containerd's own destination policy has kept a request from the mirror."""
        return self._blocks_in_log() - self._blocked_earlier

    def refusals(self):
        return self.blocked + self.node.log.read_text().count("lacks the cookie")


@pytest.fixture
def front(lab):
    """The pod's own registry."""
    lab.registry.start(is_private=True)
    with closing(Front(lab.registry)) as front:
        folder = lab.nodes[1].hosts / "own.lab"
        folder.mkdir(exist_ok=True)
        (folder / "hosts.toml").write_text(f'server = "{front.url}"\n')
        yield front


@pytest.mark.parametrize("user_agent", ["", pytest.param("fleet/1.0", marks=pytest.mark.matrix)])
def test_neither_urls_nor_a_redirect_gets_another_teams_layer(lab, front, user_agent):
    set_user_agent(lab, user_agent)
    lab.start_nodes()
    scene = Scene(lab, front)
    by_path = f"{MIRROR}/v2/{HOST}/team/app/blobs/{scene.layer.digest}"

    for way, url in itertools.product(("urls", "redirect"), (scene.by_ns, by_path)):
        before = scene.refusals()
        assert not scene.steer(way, url), (way, url)
        assert scene.refusals() > before, (way, url)

    assert {one.headers["User-Agent"].partition("/")[0] for one in front.requests} - {"spegel-gossip"} == {
        user_agent.partition("/")[0] or "containerd"
    }
    lab.registry.forget()
    assert pull(scene.node, scene.name, LOGIN).image_id
    assert lab.registry.blob_bytes(scene.private) == 0


@pytest.mark.parametrize("policy", ["public", pytest.param("fallback", marks=pytest.mark.matrix)])
def test_an_entry_without_the_cookie_as_on_bottlerocket_gives_a_private_layer_only_by_a_policy(
    lab, front, policy
):
    folder = lab.nodes[1].hosts / HOST
    folder.mkdir(exist_ok=True)
    (folder / "hosts.toml").write_text(f'server = ""\n[host."{MIRROR}"]\n')
    try:
        lab.start_nodes(f"--resolve-policy=.={policy}")
        scene = Scene(lab, front)

        if policy == "fallback":
            assert scene.steer("urls", scene.by_ns) or scene.blocked
        else:
            assert [scene.steer(way, scene.by_ns) for way in ("urls", "redirect")] == [False, False]
            assert scene.blocked or "gets only public images" in scene.node.log.read_text()
        assert f"entry for {HOST} has no cookie" in scene.node.cli("doctor")
    finally:
        (folder / "hosts.toml").write_text('server = ""\n')


def set_user_agent(lab, user_agent):
    containerd = lab.nodes[1].containerd
    plugin = "io.containerd.cri.v1.images" if lab.build.is_at_least(2, 0) else "io.containerd.grpc.v1.cri"
    config = f'[plugins."{plugin}".registry.headers]\nUser-Agent = ["{user_agent}"]\n' if user_agent else ""
    if containerd.more_config != config:
        containerd.more_config = config
        enable_cri(lab.nodes[1:])
