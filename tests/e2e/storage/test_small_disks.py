"""A node with a small disk that discards layers, with default limits and a model of the kubelet's collection.

`tests/kube` has the real kubelet.
"""

import base64
import itertools
import json
import random
import shutil
import subprocess
import threading
from contextlib import closing, contextmanager
from functools import partial

import grpc
import pytest

from kubelab.archives import write_archive
from lab import images, kubelet
from lab.containerd import BOTH
from lab.containerd_proxy import ContainerdProxy
from lab.node import PROGRAM
from lab.process import run, wait_until
from lab.shipped import chart_arguments
from lab.tokens import LOGIN
from lab.warming import boot, wait_finding, wait_no_finding, wait_warm, warm

CONTAINERD_VERSIONS = BOTH
IS_STOCK = True
NODES = 2

SEEDS = itertools.count(7100)
DISCARD = "discard_unpacked_layers = true"
TMPFS = ("-t", "tmpfs", "-o", "size=200m", "none")
LOST = "spegel_gossip_used_images_without_layers"
RELEASED = "spegel_gossip_released_layer_bytes_total"


class SmallNode:
    """All sizes are in percent of the disk. An image takes its size twice, packed and unpacked."""

    def __init__(self, lab, node):
        self.lab, self.node = lab, node
        (self.peer,) = (one for one in lab.nodes if one is not node)
        self.root = self.node.containerd.root
        self.percent = shutil.disk_usage(self.root).total // 100
        self.pushed, self.unused = {}, []

    def push(self, size, repository=None, layers=1, base=()):
        seed = next(SEEDS)
        rng = random.Random(seed)
        own = [images.layer(rng, int(size * self.percent / layers), compressed=True) for _ in range(layers)]
        image = images.image_of([*base, *own], str(seed), "amd64")
        name = self.lab.registry.push(image, repository or f"team/app{seed}", f"v{seed}")
        self.pushed[name] = image
        return name

    def pull(self, name):
        assert not kubelet.pull(self.node, name).error
        self.node.containerd.collect_garbage()
        return name

    def run_app(self, size, **shape):
        name = self.pull(self.push(size, **shape))
        self.node.containerd.ctr("containers", "create", name, f"c{next(SEEDS)}", "/app")
        return name

    def release(self, size):
        self.unused.append(self.pull(self.push(size, "team/busy")))

    def free(self):
        return shutil.disk_usage(self.root).free / self.percent

    def fill(self, *, leave):
        with (self.root / "data").open("ab") as file:
            file.write(bytes(int((self.free() - leave) * self.percent)))

    def has_layers(self, name):
        return all(self.node.containerd.blob_path(one.digest).exists() for one in self.pushed[name].blobs)

    def metric(self, name):
        return self.node.metrics().get(name, 0)

    def wait(self, condition, what):
        wait_until(condition, what=what, logs=[self.node.log])

    def import_image(self, directory):
        name = f"registry.lab/team/imported:v{next(SEEDS)}"
        write_archive(images.image(next(SEEDS), [0]), directory / "image.tar", name)
        self.node.containerd.ctr("images", "import", *self.lab.build.locally, str(directory / "image.tar"))
        return name

    def is_collected(self):
        """Return whether a default kubelet would remove images now."""
        return 100 - int(self.free()) >= 85

    def collect(self):
        """Like the kubelet, remove the oldest unused images until their packed sizes add up to 20 % free."""
        missing = (20 - self.free()) * self.percent
        while missing > 0 and self.unused:
            kubelet.remove(self.node, name := self.unused.pop(0))
            missing -= self.pushed[name].blobs[1].size


@contextmanager
def small_node(lab, node, *mount):
    node.containerd.kill()
    run("mount", *mount, str(node.containerd.root))
    try:
        kubelet.enable_cri([node])
        yield SmallNode(lab, node)
    finally:
        run("umount", "--lazy", str(node.containerd.root))


@pytest.fixture
def small(lab):
    with small_node(lab, boot(lab, DISCARD)[0], *TMPFS) as small:
        yield small


def test_images_in_use_keep_their_layers_while_small_releases_fill_the_disk(lab, small):
    lab.start_nodes()
    apps = [small.run_app(1) for _ in range(3)]
    small.fill(leave=17.5)

    while not small.is_collected():
        small.release(0.15)
        assert small.free() > 15
    small.collect()

    assert all(map(small.has_layers, apps))
    for name in apps:
        small.peer.wait_covered(name)
    lab.registry.stop()
    for name in apps:
        assert not kubelet.pull(small.peer, name).error


@pytest.mark.parametrize("settings", [(), pytest.param(("--min-free-space=11%",), marks=pytest.mark.matrix)])
def test_kept_layers_never_make_the_kubelet_collect_an_imported_image(lab, small, settings, tmp_path):
    lab.start_nodes(*settings)
    imported = small.import_image(tmp_path)
    apps = [small.run_app(1) for _ in range(2)]
    small.release(0.1)

    small.fill(leave=15.8)

    small.wait(lambda: small.free() > 16.5, "the floor above the kubelet's threshold")
    assert sum(map(small.has_layers, apps)) == 1
    small.fill(leave=15.3)
    wait_finding(small.node, f"images that no pull can restore: {imported}")


@pytest.mark.matrix
def test_an_image_that_is_tagged_for_another_registry_counts_as_imported(lab, small):
    lab.start_nodes(nodes=[small.node])
    app = small.run_app(1)
    tagged = app.replace("registry.lab", "unreachable.example")
    small.node.containerd.ctr("images", "tag", app, tagged)

    small.fill(leave=15.2)

    wait_finding(small.node, f"images that no pull can restore: {tagged}")


@pytest.mark.parametrize(
    "cri", ["silent", *(pytest.param(one, marks=pytest.mark.matrix) for one in ("slow", "failing"))]
)
def test_a_mirror_that_starts_on_a_full_disk_takes_no_running_image_for_unused(lab, small, cri):
    def intercept(method, requests, context):
        if method.startswith("/runtime."):
            if cri == "failing":
                context.abort(grpc.StatusCode.UNKNOWN, "server is not initialized yet")
            if context.add_callback((ended := threading.Event()).set):
                ended.wait(0.3 if cri == "slow" else None)
        return requests

    lab.start_nodes(nodes=[small.node])
    apps = [small.run_app(0.5) for _ in range(3)]
    unused = [small.pull(small.push(2)) for _ in range(2)]
    small.node.stop()
    small.fill(leave=14.5)
    address = small.node.directory / "proxy.sock"

    with closing(ContainerdProxy(address, small.node.containerd.socket, intercept)):
        small.node.start(f"--containerd-address={address}")
        small.wait(lambda: small.free() > 15.5, "the floor")
        small.node.stop()

    assert [name for name in (*apps, *unused) if not small.has_layers(name)] == unused[:1]


@pytest.mark.matrix
def test_two_nodes_that_run_short_together_keep_the_base_of_their_apps(lab, small):
    with small_node(lab, small.peer, *TMPFS) as other:
        lab.start_nodes()
        base = [images.layer(random.Random(next(SEEDS)), 2 * small.percent, compressed=True)]
        apps = {one: [one.run_app(0.8, layers=2, base=base) for _ in range(3)] for one in (small, other)}

        for _ in range(2):  # The second shortage takes the rest of the same app.
            for one in apps:
                one.fill(leave=15.7)
            small.wait(lambda: all(one.free() >= 16 for one in apps), "the floor")

            assert [sum(map(one.has_layers, names)) for one, names in apps.items()] == [2, 2]


@pytest.mark.matrix
def test_only_the_layer_that_a_pull_needs_goes_on_btrfs(lab, tmp_path):
    """btrfs shows freed space only at its next commit."""
    with (disk := tmp_path / "btrfs").open("wb") as file:
        file.truncate(400 * images.MIB)
    run("mkfs.btrfs", "--quiet", "--mixed", str(disk))
    with small_node(lab, boot(lab, DISCARD)[0], "-o", "loop", str(disk)) as small:
        lab.start_nodes()
        apps = [small.run_app(1) for _ in range(3)]
        small.release(2.5)
        commit = partial(run, "btrfs", "filesystem", "sync", str(small.root))
        for leave in 20, 17:  # The second step corrects for the metadata.
            commit()
            small.fill(leave=leave)
        commit()

        small.pull(small.push(0.5))
        commit()

        assert [small.has_layers(name) for name in (*apps, *small.unused)] == [True, True, True, False]
        assert small.free() > 15.5


@pytest.mark.matrix
def test_a_pinned_import_lets_the_floor_yield(lab, small, tmp_path):
    lab.start_nodes()
    small.node.containerd.ctr(
        "images", "label", small.import_image(tmp_path), "io.cri-containerd.pinned=pinned"
    )
    small.run_app(1)
    small.release(0.4)

    small.fill(leave=15.3)

    small.wait(lambda: small.metric(RELEASED), "a layer to go")
    ignores_the_label = lab.build.version.startswith("1.6.")
    assert small.is_collected() != ignores_the_label


def test_kept_layers_leave_longhorn_a_quarter_of_the_disk(lab, small):
    arguments = chart_arguments("--api-versions=longhorn.io/v1beta2")
    lab.start_nodes(*(one for one in arguments if one.startswith("--min-free-space")))
    apps = [small.run_app(2) for _ in range(3)]
    assert all(map(small.has_layers, apps))

    small.fill(leave=23)

    small.wait(lambda: small.free() > 26, "Longhorn's room")
    assert sum(map(small.has_layers, apps)) == 1


def test_doctor_names_a_budget_that_lacks_its_unit(lab, small):
    lab.start_nodes("--keep-layers-budget=20")

    assert not small.has_layers(small.run_app(1))

    wait_finding(small.node, "--keep-layers-budget: '20' is ambiguous and was read as 20 bytes")
    wait_finding(small.node, "to stay within --keep-layers-budget of 20 B")
    assert "for lack of disk space" not in json.dumps(small.node.admin("/findings"))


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
    small.fill(leave=15.2)

    small.wait(lambda: not warm(small.node), "the warm image to go")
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
    assert "imageGCHighThresholdPercent to 75" in warning["remedy"]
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
