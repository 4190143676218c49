"""podman and skopeo pull through the registry's location on the mirror; lazy snapshotters are turned away."""

import itertools
import json
import shutil
from contextlib import closing
from functools import partial

import pytest

from lab import images, kubelet
from lab.absent import not_run
from lab.containerd import ANY, TOOLS
from lab.node import MIRROR_PORT
from lab.process import CommandError, run, wait_until
from lab.registry import HOST
from lab.tokens import BASIC, LOGIN, TokenService

CONTAINERD_VERSIONS = ANY
NODES = 2
SEEDS = itertools.count(7000)
REGISTRIES_CONF = """
[[registry]]
prefix = "{host}"
location = "{address}"
insecure = true

[[registry.mirror]]
location = "127.0.0.1:{port}/{host}"
insecure = true
"""


class Scene:
    def __init__(self, lab, program, directory):
        self.registry, self.program, self.directory = lab.registry, program, directory
        self.holder, self.node = lab.nodes
        self.argv = self.node.namespace.argv
        self.suffix = f"app{next(SEEDS)}"
        self.conf = directory / "registries.conf"
        self.address = lab.registry.url.removeprefix("http://")
        self.conf.write_text(REGISTRIES_CONF.format(host=HOST, address=self.address, port=MIRROR_PORT))

    def push(self, prefix="public", make=images.image):
        image = make(next(SEEDS))
        return self.registry.push(image, f"{prefix}/{self.suffix}", "v1"), image

    def hold(self, prefix="public", make=images.image):
        name, image = self.push(prefix, make)
        assert kubelet.pull(self.holder, name, LOGIN).image_id == image_id(image)
        for key in (name, *image.digests & self.holder.containerd.digests()):
            self.node.wait_holders(key, self.holder.name)
        self.registry.forget()
        return name, image

    def pull(self, name, *, login=False, architecture="amd64"):
        """Pull into an empty store, and return the image ID."""
        store = self.directory / str(next(SEEDS))
        auth = store.with_suffix(".json")
        logins = {self.address: {"auth": BASIC.removeprefix("Basic ")}} if login else {}
        auth.write_text(json.dumps({"auths": logins}))
        if self.program == "podman":
            command = ["podman", f"--root={store}", f"--runroot={store}r", f"--tmpdir={store}t"]
            command += ["--storage-driver=vfs", "--events-backend=none", "--cgroup-manager=cgroupfs"]
            command += [
                f"--registries-conf={self.conf}",
                "pull",
                "-q",
                f"--arch={architecture}",
                f"--authfile={auth}",
                name,
            ]
            output = run(*self.argv(*command))
            return f"sha256:{output.split()[-1]}"
        command = ["skopeo", f"--registries-conf={self.conf}", f"--override-arch={architecture}", "copy"]
        run(*self.argv(*command, f"--authfile={auth}", f"docker://{name}", f"dir:{store}"))
        return json.loads((store / "manifest.json").read_text())["config"]["digest"]


def image_id(image):
    return image.blobs[0].digest


@pytest.fixture(scope="module")
def tokens(shared_lab):
    kubelet.enable_cri(shared_lab.nodes)
    shared_lab.start_nodes("--resolve-policy=/shared/=cluster", "--resolve-policy=/strict/=registry")
    with closing(TokenService(shared_lab.registry.namespace, shared_lab.directory)) as service:
        yield service


@pytest.fixture(params=["skopeo", pytest.param("podman", marks=pytest.mark.matrix)])
def scene(shared_lab, tokens, request):
    if shutil.which(request.param) is None:
        not_run(f"apt-get install {request.param}")
    shared_lab.registry.start(tokens=tokens)
    return Scene(shared_lab, request.param, shared_lab.directory)


def test_a_public_image_comes_from_the_cluster_also_in_an_outage(scene):
    name, image = scene.hold()

    assert scene.pull(name) == image_id(image)
    assert scene.pull(name.replace(":v1", f"@{image.root.digest}")) == image_id(image)
    assert scene.registry.blob_bytes(image) == 0
    scene.registry.stop()
    assert scene.pull(name) == image_id(image)


def test_a_client_that_the_mirror_refuses_pulls_from_the_registry(scene, request):
    name, image = scene.hold()
    rule = ["POSTROUTING", "-j", "MASQUERADE"]  # The kernel then cannot find the client's socket.
    scene.node.namespace.run("iptables", "-t", "nat", "-A", *rule)
    request.addfinalizer(lambda: scene.node.namespace.run("iptables", "-t", "nat", "-D", *rule))

    assert scene.pull(name) == image_id(image)
    assert scene.registry.blob_bytes(image) >= sum(blob.size for blob in image.blobs)


def test_a_moved_tag_is_never_stale_and_does_not_roll_back_in_an_outage(scene):
    scene.hold()
    name, new = scene.push()

    assert scene.pull(name) == image_id(new)
    scene.registry.stop()
    with pytest.raises(CommandError, match="connection refused"):
        scene.pull(name)


@pytest.mark.matrix
@pytest.mark.parametrize("scene", ["skopeo"], indirect=True)
def test_a_signed_image_pulls_and_verifies(scene, tmp_path):
    if not (program := TOOLS / "skopeo/bin/skopeo").exists():
        not_run("a skopeo that creates cosign signatures is not here: scripts/make skopeo")
    scene.registry.start()
    unsigned, image = scene.push()
    name, key, secret = unsigned.replace(":v1", ":signed"), tmp_path / "key", tmp_path / "passphrase"
    secret.write_text("lab")
    (tmp_path / "default.yaml").write_text("default-docker: {use-sigstore-attachments: true}\n")
    rule = {"type": "sigstoreSigned", "keyPath": f"{key}.pub", "signedIdentity": {"type": "matchRepository"}}
    (tmp_path / "policy.json").write_text(json.dumps({"default": [rule]}))
    skopeo = partial(
        scene.node.namespace.run,
        str(program),
        f"--registries.d={tmp_path}",
        f"--registries-conf={scene.conf}",
    )
    skopeo("generate-sigstore-key", f"--output-prefix={key}", f"--passphrase-file={secret}")
    skopeo(
        *("--insecure-policy", "copy", "--dest-tls-verify=false", f"--sign-identity={name}"),
        *(f"--sign-by-sigstore-private-key={key}.private", f"--sign-passphrase-file={secret}"),
        *(f"docker://{unsigned}", f"docker://{name.replace(HOST, scene.address)}"),
    )
    assert kubelet.pull(scene.holder, name).image_id
    for held in (name, *image.digests & scene.holder.containerd.digests()):
        scene.node.wait_holders(held, scene.holder.name)

    skopeo(f"--policy={tmp_path / 'policy.json'}", "copy", f"docker://{name}", f"dir:{tmp_path / 'copy'}")


def test_a_private_image_needs_the_registry_and_a_login(scene):
    name, image = scene.hold("private")

    assert scene.pull(name, login=True) == image_id(image)
    for reference in (name, name.replace(":v1", f"@{image.root.digest}")):
        with pytest.raises(CommandError, match="denied"):
            scene.pull(reference)
    scene.registry.stop()
    with pytest.raises(CommandError, match="connection refused"):
        scene.pull(name)


def test_resolve_policies_share_a_private_image_or_withhold_a_public_one(scene):
    name, image = scene.hold("shared")
    assert scene.pull(name) == image_id(image)

    name, image = scene.hold("public/strict")
    assert scene.pull(name) == image_id(image)
    wait_until(lambda: scene.registry.blob_bytes(image) > 0, what="the registry to log the download")


def test_a_cached_manifest_is_withheld_once_a_layer_is_gone(scene):
    name, image = scene.hold()
    scene.pull(name)
    scene.holder.containerd.ctr("content", "rm", image.blobs[1].digest)
    scene.holder.containerd.blob_path(image.blobs[1].digest).unlink(missing_ok=True)
    wait_until(lambda: not scene.node.holders(image.blobs[1].digest), what="the layer to be withdrawn")

    assert scene.pull(name) == image_id(image)


def test_a_platform_that_no_node_holds_comes_from_the_registry(scene):
    name, index = scene.hold(make=images.index)

    assert scene.pull(name) == image_id(index)
    assert scene.program == "skopeo" or scene.registry.blob_bytes(index) == 0
    assert scene.pull(name, architecture="arm64") == index.blobs[3].digest


@pytest.mark.parametrize("scene", ["skopeo"], indirect=True)
def test_a_lazy_snapshotter_cannot_attach_but_an_attached_one_keeps_reading(scene):
    _, image = scene.hold()
    path = f"/v2/public/{scene.suffix}/blobs/{image.blobs[1].digest}?ns={HOST}"

    for node in (scene.holder, scene.node):
        for wanted, status in (("bytes=0-1", 404), ("bytes=0-4095", 206)):
            with closing(node.namespace.http("127.0.0.1", MIRROR_PORT)) as connection:
                connection.request("GET", path, headers={"Range": wanted})
                assert connection.getresponse().status == status
