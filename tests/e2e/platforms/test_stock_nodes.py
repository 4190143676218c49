"""Nodes whose containerd is configured as distributions ship it, pulling through CRI as the kubelet does."""

import itertools
import shutil
import socket
from contextlib import closing

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.images import MIB
from lab.node import MIRROR_PORT
from lab.process import Process, run, wait_until
from lab.registry import REGISTRY_PORT, parse_access_log
from spegel_gossip.stores.containerd.api import cri_pb2
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService

CONTAINERD_VERSIONS = BOTH
NODES = 2

SEEDS = itertools.count(3400)
CERTS = "/etc/containerd/certs.d"
LIST = f"{CERTS}:/etc/docker/certs.d"
KEPT = "spegel_gossip_kept_layer_bytes"


class StockNode:
    """A node with a private /etc/containerd, and the lab's registry on loopback: it needs no hosts.toml."""

    def __init__(self, lab, node, monkeypatch):
        self.node, self.containerd = node, node.containerd
        self.etc = node.directory / "etc"
        shutil.rmtree(self.etc, ignore_errors=True)
        (self.etc / "certs.d").mkdir(parents=True)
        config = node.directory / "registry.yml"
        text = (lab.directory / "registry.yml").read_text()
        config.write_text(text.replace(f"{lab.registry.namespace.address}:", "127.0.0.1:"))
        self.registry_log = node.directory / f"registry-{next(SEEDS)}.log"
        argv = node.namespace.argv
        self.registry = Process(argv("docker-registry", "serve", str(config)), log=self.registry_log)
        mounts = f'mount --bind {self.etc} /etc/containerd && mount -t tmpfs none /etc/docker && exec "$@"'
        monkeypatch.setattr(
            node.namespace, "argv", lambda *command: argv("unshare", "-m", "sh", "-c", mounts, "-", *command)
        )

    def boot(self, config_path=CERTS, *, discards=True):
        containerd = self.containerd
        containerd.delete()
        is_old = containerd.build.version.startswith("1.")
        table = '"io.containerd.grpc.v1.cri".containerd' if is_old else '"io.containerd.cri.v1.images"'
        containerd.config_path = config_path
        containerd.more_config = f"[plugins.{table}]\n  discard_unpacked_layers = true\n" if discards else ""
        kubelet.enable_cri([self.node])

    def cli(self, *arguments):
        return self.node.cli(*arguments, f"--containerd-address={self.containerd.socket}")

    def pull(self, name):
        self._cri("PullImage", name)

    def remove(self, name):
        self._cri("RemoveImage", name)

    def _cri(self, method, name):
        with closing(ContainerdService(ContainerdConfig(address=self.containerd.socket))) as service:
            request = getattr(cri_pb2, f"{method}Request")(image=cri_pb2.ImageSpec(image=name))
            getattr(service.cri_images, method)(request, timeout=60)
            service.collect_garbage()

    def layers_of(self, image):
        return len(self.containerd.digests() & {layer.digest for layer in image.blobs[1:]})

    def registry_blobs(self):
        return [one for one in parse_access_log(self.registry_log.read_text()) if one.is_blob]

    def finding(self, check, level):
        def found():
            findings = self.node.admin("/findings")["findings"]
            return [one for one in findings if (one["check"], one["level"]) == (check, level)]

        wait_until(lambda: bool(found()), what=f"{check} to be {level}", logs=[self.node.log])
        return found()[0]


@pytest.fixture
def nodes(lab, monkeypatch):
    stock = [StockNode(lab, node, monkeypatch) for node in lab.nodes]
    yield stock
    for one in stock:
        one.registry.kill()


def start(lab, nodes, *flags):
    usual = ["--write-hosts", f"--hosts-dir={CERTS}", "--min-free-space=1MiB"]
    lab.start_nodes(*usual, *flags, nodes=[one.node for one in nodes])


def push(lab, tag="v1", layers=(MIB, MIB)):
    seed = next(SEEDS)
    image = images.image(seed, layers)
    lab.registry.push(image, f"team/{seed}", tag)
    return f"127.0.0.1:{REGISTRY_PORT}/team/{seed}:{tag}", image


@pytest.mark.parametrize(
    ("config_path", "discards"),
    [
        pytest.param(None, False, id="kubeadm"),
        pytest.param(LIST, True, id="eks"),
        pytest.param(CERTS, True, id="talos", marks=pytest.mark.matrix),
    ],
)
@pytest.mark.differs_by_version
def test_a_second_pull_costs_the_registry_no_blob_and_uninstalling_leaves_nothing(
    lab, nodes, config_path, discards
):
    a, b = nodes
    hosts_dir = f"--hosts-dir={config_path or CERTS}"
    if not lab.build.is_at_least(2, 2):
        config_path = config_path or CERTS  # These have no default to link, and need the edit.
    for one in nodes:
        one.boot(config_path, discards=discards)
        one.cli("hosts", "write", "--link", hosts_dir)
    assert (a.etc / "certs.d:").exists() == (config_path is None)
    start(lab, nodes, hosts_dir)
    name, image = push(lab)

    a.pull(name)
    b.node.wait_holders(name, "a")
    b.pull(name)

    assert (len(a.registry_blobs()), len(b.registry_blobs())) == (3, 0)
    assert (a.layers_of(image), b.layers_of(image)) == (2, 2)
    assert ("spegel-gossip" in a.containerd.ctr("content", "ls")) == discards
    b.finding("hosts-read", "ok")
    b.finding("layers-kept", "ok")
    b.remove(name)
    assert not b.containerd.digests()

    a.node.stop()
    a.node.cli("hosts", "remove", hosts_dir)
    a.cli("cleanup", "content")

    assert [path.name for path in a.etc.rglob("*")] == ["certs.d"]
    b.node.stop()
    b.pull(name)  # What a node without the mirror holds.
    assert content_and_labels(a) == content_and_labels(b)
    assert a.containerd.ctr("snapshots", "ls") == b.containerd.ctr("snapshots", "ls")
    assert not a.containerd.ctr("leases", "ls", "-q")


def test_doctor_names_a_base_layer_from_before_the_install_and_its_remedy_restores_the_cover(lab, nodes):
    a, b = nodes
    for one in nodes:
        one.boot()
    seed = next(SEEDS)
    old, new = (f"127.0.0.1:{REGISTRY_PORT}/team/{seed}:{tag}" for tag in ("v1", "v2"))
    base, release = images.derived_images(seed, shared_layers=[MIB], own_layers=[MIB])
    lab.registry.push(base, f"team/{seed}", "v1")
    lab.registry.push(release, f"team/{seed}", "v2")
    a.pull(old)
    start(lab, nodes)
    a.finding("layers-kept", "ok")

    a.pull(new)
    warning = a.finding("layers-kept", "warn")
    assert warning["summary"].endswith(f": {new}")

    a.containerd.ctr(*warning["remedy"].split("`")[1].removeprefix("ctr -n k8s.io ").split())
    a.remove(old)
    a.pull(new)
    a.finding("layers-kept", "ok")
    assert kubelet.names(a.node, new) == [new, new.replace(":v2", f"@{release.root.digest}")]
    b.node.wait_holders(new, "a")
    b.pull(new)
    assert b.registry_blobs() == []
    a.remove(new)
    assert not a.containerd.digests()


def content_and_labels(node):
    rows = [line.split() for line in node.containerd.ctr("content", "ls").splitlines()[1:]]
    return {row[0]: set(row[-1].split(",")) for row in rows}


@pytest.mark.matrix
def test_layers_are_kept_within_the_filters_the_budget_and_the_floor(lab, nodes):
    a, b = nodes
    for one in nodes:
        one.boot()
    start(lab, nodes, "--keep-layers-budget=5MiB", "--registry-filter=:secret$")

    def wait_released(image):
        wait_until(lambda: not a.layers_of(image), what="layers to be released", logs=[a.node.log])

    name, secret = push(lab, "secret")
    a.pull(name)
    wait_released(secret)
    name, oversized = push(lab, layers=[6 * MIB])
    a.pull(name)
    assert not a.layers_of(oversized)

    (oldest_name, oldest), (shared_name, shared), (newest_name, newest) = (
        push(lab, layers=[2 * MIB]) for _ in range(3)
    )
    b.pull(shared_name)
    a.node.wait_holders(shared.blobs[1].digest, "b")
    for name in (oldest_name, shared_name, newest_name):
        a.pull(name)
    wait_released(shared)
    assert (a.layers_of(oldest), a.layers_of(newest)) == (1, 1)
    wait_until(lambda: a.node.metrics()[KEPT] == 4 * MIB, what="the metric to follow")

    lab.end_nodes()
    start(lab, [a], "--min-free-space=100%")
    wait_released(oldest)
    wait_released(newest)
    name, refused = push(lab)
    a.pull(name)
    assert not a.layers_of(refused)
    assert "--min-free-space 100%" in a.finding("layers-kept", "warn")["summary"]


@pytest.mark.matrix
def test_every_pull_is_kept_until_the_setting_is_turned_off(lab, nodes):
    a, _ = nodes
    a.boot()
    start(lab, [a])
    name, image = push(lab, layers=[0])
    for _ in range(50):
        a.remove(name)
        a.pull(name)
        assert a.layers_of(image) == 1

    a.node.stop()
    start(lab, [a], "--no-keep-layers")

    wait_until(lambda: not a.layers_of(image), what="layers to be released", logs=[a.node.log])


def test_a_node_whose_port_is_taken_removes_itself_from_hosts_toml(lab, nodes):
    a, _ = nodes
    a.cli("hosts", "write")
    assert list(a.etc.rglob("hosts.toml"))
    with a.node.namespace.entered():
        other_program = socket.create_server(("127.0.0.1", MIRROR_PORT))

    with other_program:
        a.node.start("--write-hosts", f"--hosts-dir={CERTS}")
        assert a.node.process.wait() == 2

    assert not list(a.etc.rglob("hosts.toml"))


@pytest.mark.matrix
def test_kept_layers_are_released_when_other_data_or_a_spare_needs_the_space(lab, nodes):
    a, b = nodes
    a.boot()
    b.boot()
    content = a.containerd.content
    content.mkdir(exist_ok=True)
    a.containerd.stop()
    run("mount", "-t", "tmpfs", "-o", "size=40m", "none", str(content))
    try:
        kubelet.enable_cri([a.node])
        spares = ["--min-copies=2", "--min-copies-match=:prod$", "--spare-delay=1s"]
        start(lab, [a], "--min-free-space=25%", *spares)
        b.node.start(
            "--write-hosts", f"--hosts-dir={CERTS}", "--min-free-space=1MiB", *spares, seeds=[a.node.address]
        )
        (older_name, older), (newer_name, newer) = (push(lab, layers=[8 * MIB]) for _ in range(2))
        a.pull(older_name)
        a.pull(newer_name)
        assert (a.layers_of(older), a.layers_of(newer)) == (1, 1)

        (content / "other-data").write_bytes(bytes(18 * MIB))

        wait_until(lambda: shutil.disk_usage(content).free > 10 * MIB, what="space to be freed")
        assert (a.layers_of(older), a.layers_of(newer)) == (0, 1)

        name, spare = push(lab, "prod", layers=[8 * MIB])
        b.node.wait_ready()
        b.pull(name)
        b.node.wait_holders(name, "a")
        wait_until(lambda: not a.layers_of(newer), what="the kept layer to give way", logs=[a.node.log])
        assert a.layers_of(spare) == 1
    finally:
        run("umount", "--lazy", str(content))


@pytest.mark.parametrize("held", ["kept layers", pytest.param("spares", marks=pytest.mark.matrix)])
def test_a_pull_that_fits_only_without_the_content_held_for_others_succeeds(lab, nodes, held):
    a, b = nodes
    a.boot(discards=held == "kept layers")
    a.containerd.delete()
    disk = a.containerd.root
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=100m", "none", str(disk))
    try:
        kubelet.enable_cri([a.node])
        flags = ["--write-hosts", f"--hosts-dir={CERTS}", "--min-copies-match=:old$", "--spare-delay=1s"]
        old_name, old = push(lab, "old", layers=[20 * MIB] * 4)
        if held == "spares":
            b.boot(discards=False)
            lab.start_nodes(*flags, "--min-copies=2", nodes=[a.node, b.node])
            b.pull(old_name)
            a.node.wait_holders(old_name, "a", "b")
        else:
            lab.start_nodes(*flags, nodes=[a.node])
            a.pull(old_name)
        assert a.layers_of(old) == 4
        assert shutil.disk_usage(disk).free < 20 * MIB
        lab.registry.push(images.image(next(SEEDS), [25 * MIB], compressed=True), "team/large")

        a.pull(f"127.0.0.1:{REGISTRY_PORT}/team/large:latest")
    finally:
        run("umount", "--lazy", str(disk))


@pytest.mark.matrix
def test_a_spare_keeps_its_layers_when_a_discarding_node_pulls_the_image(lab, nodes):
    a, b = nodes
    for one in nodes:
        one.boot()
    start(lab, nodes, "--min-copies=2", "--spare-delay=1s")
    name, image = push(lab)
    a.pull(name)
    a.node.wait_holders(name, "b")

    b.pull(name)

    assert (b.layers_of(image), b.registry_blobs()) == (2, [])
    assert kubelet.names(b.node, name) == [name, name.replace(":v1", f"@{image.root.digest}")]
    b.remove(name)
    assert not b.containerd.digests()
