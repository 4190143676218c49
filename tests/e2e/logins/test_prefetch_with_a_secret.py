"""One node pulls with the login and the others copy, and afterwards a pod still needs its own secret."""

import base64
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.process import wait_until
from lab.tokens import LOGIN
from lab.warming import ROOMY, boot, placeholder_id

CONTAINERD_VERSIONS = BOTH
IS_STOCK = True

WRONG = ("lab", "a-wrong-password")


@pytest.fixture
def private_lab(lab):
    lab.registry.start(is_private=True)
    lab.start_nodes(ROOMY, "--resolve-policy=/guarded$=login")
    lab.nodes[0].wait_settled()
    return lab


def results(ended):
    return {node["name"]: node for node in json.loads(ended.stdout)["nodes"]}


def copies(node, repository):
    return [name for name in node.containerd.images() if name.startswith(f"spare.invalid/{repository}/")]


def snapshots(node):
    return sorted(node.containerd.ctr("snapshots", "ls").splitlines())


@pytest.mark.parametrize("tag", ["v1", pytest.param(None, marks=pytest.mark.matrix)], ids=["tag", "digest"])
def test_one_node_pulls_and_every_pod_still_needs_the_secret(private_lab, prefetch, tag):
    registry, (first, *others) = private_lab.registry, private_lab.nodes
    image, repository = images.image(1 if tag else 2, [5 * images.MIB, images.MIB]), f"team/app-{tag}".lower()
    reference = registry.push(image, repository, tag)
    registry.forget()

    ended = prefetch(first, reference, "--json")

    size = sum(blob.size for blob in image.blobs)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert registry.blob_bytes() == size
    assert [results(ended)[node.name]["peers"] for node in others] == [size + image.root.size] * 2
    for node in private_lab.nodes:
        node.containerd.collect_garbage()
        before = snapshots(node)
        # The kubelet starts a pod without a pull from any name or ID that CRI knows.
        for name in (reference, f"registry.lab/{repository}@{image.root.digest}", image.blobs[0].digest):
            assert kubelet.names(node, name) is None
        assert kubelet.pull(node, reference).image_id is None
        assert kubelet.pull(node, reference, LOGIN).image_id == image.blobs[0].digest
        assert snapshots(node) == before
        wait_until(lambda one=node: not copies(one, repository), what="the copy to give way to the image")
    assert registry.blob_bytes() == size
    assert "already present" in prefetch(first, reference).stderr
    assert all(kubelet.names(node, reference) for node in private_lab.nodes)


def test_a_wrong_login_fails_once_and_is_recorded_nowhere(private_lab, prefetch):
    first, *others = private_lab.nodes
    reference = private_lab.registry.push(images.image(3), "team/refused", "v1")

    ended = prefetch(first, reference, logins={"registry.lab": WRONG})

    assert (ended.returncode, ended.stderr.count("failed (unauthorised)")) == (1, 1), ended.stderr
    assert "auth.json: check its login" in ended.stderr
    assert all("team/refused" not in node.log.read_text() for node in others)
    written = (ended.stdout + ended.stderr).encode()
    for node in private_lab.nodes:
        written += node.saved_state() + node.log.read_bytes() + node.containerd.log.read_bytes()
    assert WRONG[1].encode() not in written
    assert base64.b64encode(":".join(WRONG).encode()) not in written


@pytest.mark.matrix
def test_each_matching_login_is_tried_on_the_node_that_was_asked(private_lab, prefetch):
    node, logins = private_lab.nodes[2], {"registry.lab/team": WRONG, "*.lab": LOGIN}
    reference = private_lab.registry.push(images.image(4), "team/second", "v1")

    ended = prefetch(node, reference, "--nodes=1", "--json", logins=logins)
    missing = prefetch(node, "registry.lab/team/second:none", "--json", logins=logins)

    assert (ended.returncode, list(results(ended))) == (0, [node.name])
    assert [one["problem"] for one in results(missing).values()] == ["unknown_image"]


def test_an_image_that_a_node_had_before_keeps_its_name(private_lab, prefetch):
    first, second, _ = private_lab.nodes
    reference = private_lab.registry.push(images.image(9), "team/preloaded", "v1")
    for node in (first, second):
        node.containerd.pull(reference, local=True, arguments=["--user", ":".join(LOGIN)])

    assert prefetch(first, reference).returncode == 0

    held = [
        (reference in one.containerd.images(), len(copies(one, "team/preloaded")))
        for one in private_lab.nodes
    ]
    assert held == [(True, 0), (True, 0), (False, 1)]


@pytest.mark.parametrize(
    "has_pod", [pytest.param(False, marks=pytest.mark.matrix), True], ids=["alone", "a pod pulls meanwhile"]
)
def test_a_restart_deletes_the_names_that_only_the_dead_mirror_had_pulled(private_lab, has_pod):
    node, image, repository = private_lab.nodes[0], images.image(10 + has_pod), f"team/crashed-{has_pod:d}"
    reference = private_lab.registry.push(image, repository, "v1")
    journal = node.directory / "state" / "prefetch.json"
    assert kubelet.pull(node, reference, LOGIN).error == ""
    node.kill()
    journal.write_text(json.dumps({"name": reference, "before": {}, "ended_at": time.time()}))
    if has_pod:
        assert kubelet.pull(node, reference, LOGIN).error == ""

    node.start()
    wait_until(lambda: not journal.exists(), what="the journal's pull to be cleaned up")

    for name in (reference, f"registry.lab/{repository}@{image.root.digest}", image.blobs[0].digest):
        wait_until(lambda one=name: bool(kubelet.names(node, one)) == has_pod, what=f"CRI's view of {name}")
    assert len(copies(node, repository)) == (not has_pod)


@pytest.mark.matrix
def test_an_uninstall_deletes_the_names_that_only_the_dead_mirror_had_pulled(private_lab):
    node = private_lab.nodes[0]
    reference = private_lab.registry.push(images.image(12), "team/uninstalled", "v1")
    assert kubelet.pull(node, reference, LOGIN).error == ""
    node.kill()
    (node.directory / "state" / "prefetch.json").write_text(json.dumps({"name": reference, "before": {}}))

    content = "--remove-content", f"--containerd-address={node.containerd.socket}"
    node.cli("cleanup", "node", "--keep-hosts", f"--state-dir={node.directory}/state", *content)

    wait_until(lambda: kubelet.names(node, reference) is None, what="the name to go")


@pytest.mark.matrix
def test_a_pause_stops_a_copy_and_leaves_nothing_of_it(private_lab, prefetch):
    first, node, _ = private_lab.nodes
    reference = private_lab.registry.push(image := images.image(13, [64 * images.MIB]), "team/paused", "v1")
    node.namespace.limit_bandwidth(16)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(prefetch, first, reference, "--json")
        wait_until(lambda: node.containerd.ingested_bytes() >= images.MIB, what="the copy", logs=[node.log])
        first.cli("pause")
        ended = running.result()
    first.cli("resume")
    node.namespace.lift_bandwidth_limit()

    assert "paused" in json.dumps(results(ended)[node.name])
    wait_until(lambda: not node.containerd.ingested_bytes(), what="the download to go", logs=[node.log])
    assert node.containerd.digests().isdisjoint(image.digests)


def test_a_copy_survives_a_restart_and_the_kubelet_can_remove_it(private_lab, prefetch):
    first, node, _ = private_lab.nodes
    image = images.index(5)
    reference = private_lab.registry.push(image, "team/lasting", "v1")
    assert prefetch(first, reference).returncode == 0

    node.restart()
    node.wait_members(*(one.name for one in private_lab.nodes))
    node.wait_holders(reference, *(one.name for one in private_lab.nodes))

    assert prefetch(first, reference).stderr.count("already present") == 3
    for one in (first, node):
        kubelet.remove(one, placeholder_id(one, lambda name: "/team/lasting/" in name))
        one.containerd.collect_garbage()
        assert one.containerd.digests().isdisjoint(image.digests)


def test_under_the_policy_login_an_outage_serves_the_copies_only_to_that_login(private_lab, prefetch):
    first, *others = private_lab.nodes
    image = images.image(8, [0, 0])
    reference = private_lab.registry.push(image, "team/guarded", "v1")
    assert prefetch(first, reference, logins={"registry.lab/team": WRONG, "*.lab": LOGIN}).returncode == 0

    first.kill()
    private_lab.registry.stop()

    for node in others:
        wait_until(lambda one=node: kubelet.pull(one, reference, LOGIN).image_id, what="the outage cover")
        assert [kubelet.pull(node, reference, login).image_id for login in (None, WRONG)] == [None, None]


@pytest.mark.matrix
def test_an_image_that_only_a_pull_can_unpack_is_copied_packed(private_lab, prefetch):
    first, node, _ = private_lab.nodes
    config, *layers = images.image(6, [0, 0]).blobs
    manifest = images._manifest(config, layers, {"containerd.io/snapshot/note": "é"})
    reference = private_lab.registry.push(
        images.Artifact((manifest,), (config, *layers)), "team/packed", "v1"
    )

    ended = prefetch(first, reference)

    assert (ended.returncode, ended.stderr.count("a pod's pull will unpack it")) == (0, 2), ended.stderr
    node.containerd.collect_garbage()
    assert node.containerd.wrong_digests(layer.digest for layer in layers) == []
    assert kubelet.names(node, config.digest) is None


@pytest.mark.matrix
def test_nodes_that_discard_layers_still_share_them_after_the_pods_pull(private_lab, prefetch):
    first, node, _ = boot(private_lab, "discard_unpacked_layers = true")
    for one in private_lab.nodes:
        one.restart()
    first.wait_members(*(one.name for one in private_lab.nodes))
    first.wait_settled()
    image = images.image(7, [0, 0])
    reference = private_lab.registry.push(image, "team/discarded", "v1")

    assert prefetch(first, reference).returncode == 0

    first.containerd.collect_garbage()
    assert first.containerd.wrong_digests(image.digests) == [image.root.digest]  # It is hidden.
    for one in (first, node):
        assert kubelet.pull(one, reference, LOGIN).error == ""
        wait_until(lambda one=one: not copies(one, "team/discarded"), what="the copy to give way")
        one.containerd.collect_garbage()
        assert one.containerd.wrong_digests(image.digests) == []
