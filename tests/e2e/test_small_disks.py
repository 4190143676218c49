"""A node with a small disk that discards layers, with default limits and a model of the kubelet's collection.

`tests/kube/test_image_collection.py` has the real kubelet.
"""

import base64
import itertools
import json
import shutil
import signal
import subprocess

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.node import PROGRAM
from lab.process import run, wait_until
from lab.tokens import LOGIN
from lab.warming import boot, wait_finding, wait_no_finding, wait_warm, warm

CONTAINERD_VERSIONS = BOTH
IS_STOCK = True
NODES = 2

PERCENT = 2 * images.MIB
SEEDS = itertools.count(7100)
BALLAST = "spegel_gossip_ballast_bytes"
LOST = "spegel_gossip_used_images_without_layers"
RELEASED = "spegel_gossip_released_layer_bytes_total"


class SmallNode:
    """All sizes are in percent of the disk. An image takes its size twice, packed and unpacked."""

    def __init__(self, lab):
        self.lab, self.node, self.peer = lab, *lab.nodes
        self.root = self.node.containerd.root
        self.pushed, self.unused = {}, []

    def push(self, size, repository=None, layers=1):
        seed = next(SEEDS)
        image = images.image(seed, [int(size * PERCENT / layers)] * layers, compressed=True)
        name = self.lab.registry.push(image, repository or f"team/app{seed}", f"v{seed}")
        self.pushed[name] = image
        return name

    def pull(self, name):
        assert not kubelet.pull(self.node, name).error
        self.node.containerd.collect_garbage()
        return name

    def run_app(self, size):
        name = self.pull(self.push(size))
        self.node.containerd.ctr("containers", "create", name, f"c{next(SEEDS)}", "/app")
        return name

    def release(self, size):
        self.unused.append(self.pull(self.push(size, "team/busy")))

    def free(self):
        return shutil.disk_usage(self.root).free / PERCENT

    def fill(self, *, leave):
        with (self.root / "data").open("ab") as file:
            file.write(bytes(int((self.free() - leave) * PERCENT)))

    def has_layers(self, name):
        return self.node.containerd.blob_path(self.pushed[name].blobs[1].digest).exists()

    def metric(self, name):
        return self.node.metrics().get(name, 0)

    def wait(self, condition, what):
        wait_until(condition, what=what, logs=[self.node.log])

    def release_until_short(self, size):
        before = self.metric(RELEASED)
        while self.metric(RELEASED) == before:
            self.release(size)
            assert self.free() > 15
        self.wait(lambda: 100 - int(self.free()) >= 85, "a disk that the kubelet collects")

    def collect(self):
        """Like the kubelet, remove the oldest unused images until their packed sizes add up to 20 % free."""
        assert self.free() > 15
        missing = (20 - self.free()) * PERCENT
        while missing > 0 and self.unused:
            kubelet.remove(self.node, name := self.unused.pop(0))
            missing -= self.pushed[name].blobs[1].size
        self.wait(lambda: not self.metric(BALLAST) and self.free() > 16, "the space to be free")


@pytest.fixture
def small(lab):
    boot(lab, "discard_unpacked_layers = true")
    small = SmallNode(lab)
    small.node.containerd.kill()
    run("mount", "-t", "tmpfs", "-o", f"size={100 * PERCENT}", "none", str(small.root))
    try:
        kubelet.enable_cri([small.node])
        yield small
    finally:
        run("umount", "--lazy", str(small.root))


@pytest.mark.parametrize(("size", "free"), [(3, 45), pytest.param(0.3, 22, marks=pytest.mark.matrix)])
def test_images_in_use_keep_their_layers_while_releases_fill_the_disk(lab, small, size, free):
    lab.start_nodes()
    apps = [small.run_app(1) for _ in range(3)]
    small.fill(leave=free)

    for _ in range(2):
        small.release_until_short(size)
        small.collect()

    assert all(map(small.has_layers, apps))
    lab.registry.stop()
    for name in apps:
        assert not kubelet.pull(small.peer, name).error


@pytest.mark.matrix
def test_the_ballast_gives_way_to_data_and_to_a_pull_and_ends_with_the_mirror(lab, small):
    lab.start_nodes()
    app = small.run_app(1)
    small.fill(leave=60)
    small.release_until_short(3)
    released = small.metric(RELEASED)

    small.fill(leave=14)
    small.wait(lambda: 15.5 < small.free() < 16, "the ballast to shrink")
    assert small.metric(RELEASED) == released
    small.release(4)
    assert small.free() > 15
    small.wait(lambda: small.free() < 16, "the ballast to return")
    small.node.kill()

    small.wait(lambda: small.free() > 20, "the kernel to free the ballast")
    assert small.has_layers(app)


@pytest.mark.matrix
def test_a_pull_that_bypasses_a_frozen_mirror_gets_the_ballasts_space(lab, small):
    lab.start_nodes()
    small.run_app(1)
    small.fill(leave=60)
    small.release_until_short(3)

    small.node.process.signal(signal.SIGSTOP)
    try:
        small.release(2)
        assert small.free() > 15
    finally:
        small.node.process.signal(signal.SIGCONT)

    small.wait(lambda: 15.5 < small.free() < 16, "the ballast to return")


@pytest.mark.matrix
def test_an_explicit_floor_is_hard_and_unused_layers_go_first(lab, small):
    lab.start_nodes("--min-free-space=16%")
    app = small.run_app(1)
    small.release(1)

    small.fill(leave=15.7)

    small.wait(lambda: small.free() > 16, "the floor")
    assert [small.has_layers(name) for name in (app, *small.unused)] == [True, False]


@pytest.mark.matrix
def test_a_warm_image_goes_after_unused_layers_and_before_those_in_use(lab, small):
    lab.start_nodes("--warm=team/warm")
    app = small.run_app(2)
    small.release(2)
    name = small.push(1, "team/warm")
    assert not kubelet.pull(small.peer, name).error
    wait_warm(small.node, small.pushed[name])

    small.fill(leave=15.3)
    small.wait(lambda: not small.has_layers(small.unused[0]), "the unused layer to go")
    assert warm(small.node)
    small.wait(lambda: small.metric(BALLAST), "the ballast")
    small.fill(leave=15.2 - small.metric(BALLAST) / PERCENT)

    wait_warm(small.node)
    small.wait(lambda: small.free() > 15.5, "the floor")
    assert small.has_layers(app)


def test_doctor_names_an_image_in_use_that_a_disk_full_of_data_has_cost(lab, small):
    earlier = small.run_app(1)
    lab.start_nodes()
    app = small.run_app(1)

    small.fill(leave=15.7)

    wait_finding(small.node, "gave up 1 layer of images that containers use")
    small.node.restart()
    wait_finding(small.node, "no node has their layers")
    (warning,) = [one for one in small.node.admin("/findings")["findings"] if app in one["summary"]]
    assert earlier not in warning["summary"]
    assert "imageGCHighThresholdPercent to 70" in warning["remedy"]
    assert small.metric(LOST) == 1
    assert small.free() > 16

    assert not kubelet.pull(small.peer, app).error
    wait_no_finding(small.node, "no node has their layers")
    assert small.metric(LOST) == 0


def prefetch(node, name, *flags):
    argv = [str(PROGRAM), "prefetch", name, "--json", f"--state-dir={node.directory}/state", *flags]
    ended = subprocess.run(node.namespace.argv(*argv), capture_output=True, text=True, check=False)
    return ended.returncode, {one["name"]: one for one in json.loads(ended.stdout)["nodes"]}


@pytest.mark.parametrize(
    "role",
    ["puller", *(pytest.param(one, marks=pytest.mark.matrix) for one in ("copier", "puller with a login"))],
)
def test_a_node_declines_a_prefetch_that_would_fill_its_disk_unless_forced(lab, small, role, tmp_path):
    lab.start_nodes()
    app, large = small.run_app(1), small.push(8, layers=5)
    small.fill(leave=22)
    login = {"auth": base64.b64encode(":".join(LOGIN).encode()).decode()}
    (tmp_path / "auth.json").write_text(json.dumps({"auths": {"registry.lab": login}}))
    flags = [] if role == "puller" else [f"--auth-file={tmp_path}/auth.json"]
    first = small.node if role == "puller with a login" else small.peer

    for _ in range(2):
        code, nodes = prefetch(first, large, *flags)
        declined = nodes.pop(small.node.name)
        assert (code, declined["problem"]) == (1, "no_space")
        assert "--force" in declined["detail"]
        assert [one["state"] for one in nodes.values()] == ["done"] * (first is small.peer)
    assert small.free() > 21
    assert small.has_layers(app)

    code, nodes = prefetch(first, large, "--force", *flags)
    assert nodes[small.node.name]["state"] == "done"
    # A first node without room to keep the layers has none for the others.
    assert code == 0 or first is small.node


@pytest.mark.matrix
def test_a_prefetch_for_which_the_kubelet_could_make_room_succeeds(lab, small):
    small.release(15)
    lab.start_nodes()
    small.fill(leave=22)

    assert prefetch(small.peer, small.push(8))[0] == 0
