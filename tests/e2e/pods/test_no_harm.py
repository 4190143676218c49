"""A base costs the node neither its download slots nor its disk, and trouble in the mirror fails no build."""

import shutil
import signal

import pytest

from e2e.pods.builders import MB, SEEDS, base_image, bases, size_of, wait_stored
from lab import images, kubelet
from lab.process import run, wait_until
from lab.stock_registry import BLOB_PORT
from lab.warming import boot, wait_finding
from spegel_gossip.pods.allowances import MAX_NAMES, MAX_PULLS

IS_STOCK = True
NODES = 2


def matrix(*values):
    return [pytest.param(one, marks=pytest.mark.matrix) for one in values]


def wait_arriving(node, count=MB):
    wait_until(lambda: node.containerd.ingested_bytes() > count, what="a base to arrive", logs=[node.log])


def download_ports(node):
    """Return the local ports of a node's connections to the host of the blobs."""
    listed = node.namespace.run("ss", "-Htn", "state", "established", "dport", "=", f":{BLOB_PORT}")
    return [int(line.split()[2].rpartition(":")[2]) for line in listed.splitlines()]


def test_no_pull_waits_for_a_base_even_if_they_share_its_layers(pod, lab):
    """containerd has three download slots, and the base has four downloads that hang."""
    a = lab.nodes[0]
    pod.start_mirrors()
    base, app = images.derived_images(next(SEEDS), shared_layers=[4 * MB] * 4, own_layers=[0])
    base_name, app_name = pod.push(base, "library/shared", "base"), pod.push(app, "library/shared", "app")
    other = pod.push(base_image())
    lab.registry.namespace.limit_bandwidth(8)

    with pod.in_background(pod.skopeo, a, base_name) as build:
        wait_arriving(a)
        wait_until(lambda: len(download_ports(a)) == 4, what="four downloads")
        lab.registry.namespace.limit_bandwidth(1)
        for port in (hanging := download_ports(a)):
            a.namespace.black_hole(port=port)
        lab.registry.namespace.lift_bandwidth_limit()

        assert not kubelet.pull(a, other).error
        assert kubelet.pull(a, app_name).image_id == app.blobs[0].digest

        assert set(hanging) <= set(download_ports(a))
        assert not build.done()
        a.namespace.heal()


def test_bases_stay_within_the_budget_and_the_least_recently_used_leaves(pod, lab):
    (a, _) = boot(lab)
    pod.start_mirrors("--spare-budget=5MB", nodes=[a])
    first, second, third = (base_image(2 * MB) for _ in range(3))
    names = [pod.push(image) for image in (first, second, third)]

    for name, image in ((names[0], first), (names[1], second), (names[0], first), (names[2], third)):
        pod.skopeo(a, name)
        wait_stored(a, image)
        # Until the mirror logs this line, the image counts as being added, and cannot be displaced.
        wait_until(lambda name=name: f"in pods image={name}" in a.log.read_text(), what="the end of storing")

    assert bases(a) == {first.root.digest, third.root.digest}
    wait_until(lambda: second.digests.isdisjoint(a.containerd.digests()), what="the old layers to go")


@pytest.mark.parametrize("client", ["skopeo", *matrix("buildkit", "buildah", "dockerd")])
def test_a_base_that_is_too_large_is_served_and_displaces_nothing(pod, lab, client):
    (a, _) = boot(lab)
    pod.start_mirrors("--spare-budget=5MB", nodes=[a])
    pod.skopeo(a, pod.push(small := base_image(MB)))
    wait_stored(a, small)
    name = pod.push(large := base_image(3 * MB, 3 * MB))

    getattr(pod, client)(a, name)

    assert pod.counted_pulls(large) == 1
    assert bases(a) == {small.root.digest}
    assert large.digests.isdisjoint(a.containerd.digests())
    wait_finding(a, f"no room for {name}")


@pytest.fixture
def small_disk(lab):
    """Give the first node's containerd a disk of 200 MB."""
    containerd = boot(lab)[0].containerd
    containerd.kill()
    run("mount", "-t", "tmpfs", "-o", f"size={200 * MB}", "none", str(containerd.root))
    kubelet.enable_cri(lab.nodes[:1])
    yield containerd.root
    containerd.kill()
    run("umount", "--lazy", str(containerd.root))


def test_a_filling_disk_loses_its_bases_first_and_fails_no_build(pod, lab, small_disk):
    a, b = lab.nodes
    floor, spare = 40 * MB, base_image(4 * MB)

    def free():
        return shutil.disk_usage(small_disk).free

    def fill(*, leave):
        (small_disk / "data").write_bytes(bytes(free() - leave))

    pod.start_mirrors("--min-free-space=40MB", "--min-copies=2", "--spare-delay=1s")
    assert not kubelet.pull(b, pod.push(spare)).error
    wait_until(lambda: spare.digests <= a.containerd.digests(), what="a spare", logs=[a.log])
    pod.skopeo(a, pod.push(stored := base_image(10 * MB)))
    wait_stored(a, stored)

    fill(leave=floor - 4 * MB)

    wait_until(lambda: free() > floor and not bases(a), what="the base to leave", logs=[a.log])
    assert spare.digests <= a.containerd.digests()
    (small_disk / "data").unlink()
    name = pod.push(arriving := base_image(20 * MB))
    with pod.slow_registry(40), pod.in_background(pod.skopeo, a, name) as build:
        wait_arriving(a, 2 * MB)
        fill(leave=floor - MB)
    assert build.result() == arriving.blobs[0].digest
    wait_until(lambda: free() > floor, what="the floor", logs=[a.log])
    assert bases(a) == bases(b) == set()


@pytest.mark.matrix
def test_one_client_cannot_spend_the_pull_limit_or_ask_for_many_names(pod, lab):
    a, b = lab.nodes
    pod.start_mirrors()
    names = [pod.push(base_image(10), "library/many", str(tag)) for tag in range(MAX_PULLS + 1)]

    assert [pod.get(a, name)[0] for name in names] == [200] * MAX_PULLS + [404]
    assert (
        sum(one.is_manifest and one.method == "GET" and one.status == 200 for one in lab.registry.requests())
        == MAX_PULLS
    )
    for number in range(MAX_NAMES - len(names)):
        pod.get(a, f"docker.io/library/many:absent{number}")
    lab.registry.forget()

    status, body = pod.get(a, "docker.io/library/many:another")
    assert (status, b"too many images" in body, lab.registry.requests()) == (404, True, [])
    assert pod.get(a, names[0])[0] == pod.get(a, names[-1], namespace=b.namespace)[0] == 200
    pod.skopeo(a, pod.push(base_image()))


@pytest.mark.parametrize("client", ["skopeo", *matrix("buildkit", "buildah", "dockerd")])
def test_a_build_uses_the_registry_if_the_mirror_is_paused_or_absent(pod, lab, client):
    a, build = lab.nodes[0], getattr(pod, client)
    pod.start_mirrors(nodes=[a])
    name = pod.push(image := base_image())

    a.cli("pause")
    build(a, name)
    a.kill()
    build(a, name)

    assert {one.client for one in lab.registry.requests() if one.is_blob} == {pod.namespace.address}
    assert image.root.digest not in bases(a)


@pytest.mark.matrix
def test_a_pause_lets_skopeo_finish_and_stores_nothing(pod, lab):
    a = lab.nodes[0]
    pod.start_mirrors(nodes=[a])
    name = pod.push(image := base_image(12 * MB))

    with pod.slow_registry(16), pod.in_background(pod.skopeo, a, name):
        wait_arriving(a)
        a.cli("pause")

    assert image.root.digest not in bases(a)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("client", "fault"),
    [("buildkit", signal.SIGKILL), ("buildkit", signal.SIGSTOP), ("dockerd", signal.SIGKILL)],
)
def test_a_build_survives_the_mirrors_end_in_a_layer(pod, lab, client, fault):
    (a, _) = boot(lab)
    pod.start_mirrors(nodes=[a])
    name = pod.push(base_image(8 * MB))

    with pod.slow_registry(24), pod.in_background(getattr(pod, client), a, name):
        wait_arriving(a)
        a.process.signal(fault)

    assert any(one.is_blob for one in pod.own_requests())
    a.kill()
    pod.start_mirrors(nodes=[a])
    wait_until(lambda: not a.containerd.ingested_bytes(), what="the unfinished base to go", logs=[a.log])


@pytest.mark.parametrize("victim", ["peer", *matrix("containerd", "hung containerd")])
def test_skopeo_survives_the_end_of_a_source_in_a_layer(pod, lab, victim):
    a, b = boot(lab)
    pod.start_mirrors()
    name = pod.push(image := base_image(8 * MB))
    if victim == "peer":
        pod.skopeo(b, name)
        a.wait_holders(image.root.digest, b.name)
    a.namespace.limit_bandwidth(24)

    with pod.in_background(pod.skopeo, a, name) as build:
        wait_until(lambda: a.metrics()["spegel_gossip_pod_fetched_bytes_total"] > MB, what="a megabyte")
        process = b.process if victim == "peer" else a.containerd.process
        process.signal(signal.SIGSTOP if victim == "hung containerd" else signal.SIGKILL)

    assert build.result() == image.blobs[0].digest
    assert not pod.own_requests()
    a.containerd.kill()


@pytest.mark.matrix
def test_a_slow_holder_is_left_for_the_registry(pod, lab):
    a, b = lab.nodes
    pod.start_mirrors()
    name = pod.push(image := base_image(16 * MB))
    pod.skopeo(b, name)
    a.wait_holders(image.root.digest, b.name)
    b.namespace.limit_bandwidth(2)
    lab.registry.forget()

    pod.skopeo(a, name)

    wait_until(lambda: lab.registry.blob_bytes(image) > size_of(image) / 2, what="the registry's share")


@pytest.mark.parametrize("client", ["skopeo", *matrix("buildkit")])
def test_a_mirror_that_cannot_reach_the_blobs_leaves_the_build_to_the_registry(pod, lab, client):
    a = lab.nodes[0]
    pod.start_mirrors(nodes=[a])
    name = pod.push(images.index_of({"amd64": (image := base_image())}))
    a.namespace.black_hole(port=BLOB_PORT)

    getattr(pod, client)(a, name)

    fetched = {one.path.rpartition("/")[2] for one in pod.own_requests() if one.is_blob}
    assert fetched == {blob.digest for blob in image.blobs}
    wait_finding(a, "only the images of docker.io that the cluster has")


@pytest.mark.matrix
def test_an_unused_base_expires_but_not_in_an_outage(pod, lab):
    (a, _) = boot(lab)
    pod.start_mirrors("--spare-ttl=3s", nodes=[a])
    pod.skopeo(a, pod.push(image := base_image()))
    lab.registry.stop()
    wait_stored(a, image)
    probes = a.metrics()["spegel_gossip_registry_probes_total"]

    wait_until(lambda: a.metrics()["spegel_gossip_registry_probes_total"] > probes + 1, what="two probes")
    assert bases(a) == {image.root.digest}
    lab.registry.start()
    wait_until(lambda: not bases(a), what="the base to expire", logs=[a.log])


@pytest.mark.parametrize("ending", ["uninstall", *matrix("setting")])
def test_bases_go_with_the_mirror_or_its_setting(pod, lab, ending):
    a = lab.nodes[0]
    pod.start_mirrors(nodes=[a])
    pod.skopeo(a, pod.push(image := base_image()))
    wait_stored(a, image)
    a.stop()

    if ending == "uninstall":
        a.cli("cleanup", "content", f"--containerd-address={a.containerd.socket}")
    else:
        lab.start_nodes(nodes=[a])

    wait_until(
        lambda: not bases(a) and image.digests.isdisjoint(a.containerd.digests()), what="the base to go"
    )


@pytest.mark.matrix
def test_a_hung_holder_fails_no_build(pod, lab):
    a, b = lab.nodes
    pod.start_mirrors()
    name = pod.push(image := base_image())
    pod.skopeo(b, name)
    a.wait_holders(image.root.digest, b.name)

    b.process.signal(signal.SIGSTOP)

    assert pod.skopeo(a, name) == image.blobs[0].digest
    assert not pod.own_requests()


@pytest.mark.matrix
def test_a_holder_with_a_corrupt_layer_is_not_used_again(pod, lab):
    a, b = lab.nodes
    pod.start_mirrors()
    name = pod.push(image := base_image(MB))
    pod.skopeo(b, name)
    a.wait_holders(image.root.digest, b.name)
    layer = image.blobs[1]
    b.containerd.blob_path(layer.digest).write_bytes(bytes(layer.size))

    assert pod.get(a, name)[0] == 200
    assert pod.get(a, name, layer) == (200, bytes(layer.size))

    assert pod.skopeo(a, name) == image.blobs[0].digest


@pytest.mark.matrix
def test_a_node_with_a_cache_serves_bases_from_the_registry_itself(pod, lab):
    a = lab.nodes[0]
    (folder := a.hosts / "docker.io").mkdir()
    cache = f'[host."{lab.registry.url}"]\ncapabilities = ["pull", "resolve"]\n'
    (folder / "hosts.toml").write_text(f'server = "https://registry-1.docker.io"\n{cache}')
    pod.start_mirrors(nodes=[a])
    name = pod.push(image := base_image())

    pod.skopeo(a, name)

    wait_stored(a, image)
    assert not pod.own_requests()
    lab.registry.stop()
    assert pod.skopeo(a, name) == image.blobs[0].digest
    a.kill()
    shutil.rmtree(folder)
