"""The life of a spare copy on real containerds."""

import pytest

from lab import images, kubelet
from lab.images import MIB
from lab.process import wait_until
from lab.tokens import LOGIN
from lab.warming import wait_finding, wait_no_finding
from spegel_gossip.stores.containerd.api import cri_pb2

FLAGS = ("--min-copies=2", "--spare-delay=1s", "--min-free-space=1MiB")


@pytest.fixture
def nodes(lab):
    for node in lab.nodes:
        node.containerd.delete()
    kubelet.enable_cri(lab.nodes)
    return lab.nodes


def spares(node):
    return [name for name in node.containerd.images() if name.startswith("spare.invalid/")]


def wait_spares(nodes, count):
    """Wait until the nodes hold `count` spares in total, and return the nodes that have them."""
    logs = [node.log for node in nodes]
    wait_until(lambda: sum(len(spares(node)) for node in nodes) == count, what=f"{count} spares", logs=logs)
    return [node for node in nodes if spares(node)]


def remove(node, name):
    """Remove an image as the kubelet does, once CRI lists it."""
    request = cri_pb2.RemoveImageRequest(image=cri_pb2.ImageSpec(image=name)).SerializeToString()

    def is_removed():
        kubelet._call(node.containerd, "RemoveImage", request)
        return not node.containerd.digests()

    wait_until(is_removed, what=f"{name} to be removed", logs=[node.containerd.log])


def wait_metric(node, name):
    wait_until(lambda: node.metrics().get(f"spegel_gossip_{name}", 0) > 0, what=name, logs=[node.log])


def test_a_spare_requires_authorization_like_any_copy_and_is_dropped_when_surplus(lab, nodes):
    a, b, c = nodes
    image = images.image(3610, [5 * MIB])
    name = lab.registry.push(image, "team/private", "v1")
    by_digest = name.replace(":v1", f"@{image.root.digest}")
    lab.registry.start(is_private=True)
    lab.start_nodes(*FLAGS, nodes=[a, b])
    assert kubelet.pull(a, name, LOGIN).image_id
    wait_spares([b], 1)
    a.stop()
    b.stop()
    (b.directory / "state" / "facts.json").unlink()
    lab.start_nodes(*FLAGS, "--resolve-policy=.*=fallback", nodes=[b, c])
    wait_spares([b, c], 2)
    assert lab.registry.blob_bytes(image) == sum(blob.size for blob in image.blobs)
    assert b.containerd.images() == spares(b)

    for reference in (name, by_digest):
        assert not kubelet.pull(b, reference).image_id
    lab.registry.stop()
    for reference in (by_digest, name):
        assert kubelet.pull(b, reference).image_id

    a.start(*FLAGS)
    wait_spares(nodes, 0)
    wait_until(lambda: not c.containerd.digests(), what="the space to be freed")
    assert not b.containerd.wrong_digests(image.digests)


@pytest.mark.matrix
def test_the_kubelet_can_remove_a_spare_of_any_platform_and_it_goes_elsewhere(lab, nodes):
    a = nodes[0]
    image = images.index(3611, ["s390x"])
    lab.start_nodes(*FLAGS)
    a.containerd.fetch(lab.registry.push(image, "team/foreign", "v1"))
    (first,) = wait_spares(nodes, 1)

    remove(first, image.blobs[0].digest)
    (second,) = wait_spares(nodes, 1)
    assert second is not first
    remove(second, image.blobs[0].digest)

    wait_metric(a, "under_replicated_images")
    assert any("team/foreign" in one["summary"] for one in a.admin("/findings")["findings"])


@pytest.mark.matrix
def test_the_warning_of_too_few_copies_ends_once_a_node_has_room(lab, nodes):
    a, b, _ = nodes
    lab.start_nodes(*FLAGS, nodes=[a])
    b.start(*FLAGS, "--spare-budget=1MiB", seeds=[a.address])
    a.wait_members("a", "b")
    assert kubelet.pull(a, lab.registry.push(images.image(3613, [5 * MIB]), "team/large", "v1")).image_id
    wait_finding(a, "disk space within --spare-budget")

    b.stop()
    b.start(*FLAGS, "--spare-budget=10MiB", seeds=[a.address])

    wait_spares([b], 1)
    wait_no_finding(a, "some images have fewer copies")


@pytest.mark.matrix
def test_unused_spares_expire_only_once_the_registry_is_back(lab, nodes):
    a = nodes[0]
    name = lab.registry.push(images.image(3612), "team/unused", "v1")
    lab.start_nodes(*FLAGS, "--spare-ttl=1s")
    assert kubelet.pull(a, name).image_id
    (holder,) = wait_spares(nodes, 1)
    lab.registry.stop()

    remove(a, name)
    wait_metric(holder, "registry_probes_total")
    wait_spares(nodes, 2)

    lab.registry.start()
    wait_spares(nodes, 0)


@pytest.mark.parametrize("ending", ["uninstall", "--min-copies=1", "--min-free-space=100%"])
@pytest.mark.matrix
def test_spares_stay_within_the_pattern_and_the_budget_and_leave_nothing_behind(lab, nodes, ending):
    a, b, _ = nodes
    lab.start_nodes(*FLAGS, "--min-copies-match=/team/", "--spare-budget=2MiB", nodes=[a, b])
    for seed, (repository, size) in enumerate({"other/app": 0, "team/large": 3 * MIB, "team/app": 0}.items()):
        assert kubelet.pull(a, lab.registry.push(images.image(seed, [size]), repository)).image_id
    wait_spares([b], 1)
    assert "team/app" in spares(b)[0]

    b.stop()
    if ending == "uninstall":
        b.cli("cleanup", "content", f"--containerd-address={b.containerd.socket}")
    else:
        b.start(*FLAGS, ending)

    wait_until(lambda: not b.containerd.digests(), what="the spare to go", logs=[b.log])
    assert not b.containerd.images()
    assert not b.containerd.ctr("leases", "ls", "-q")


@pytest.mark.matrix
def test_a_spare_that_has_a_tag_is_renamed(lab, nodes):
    a, b, _ = nodes
    image = images.image(3622)
    lab.start_nodes(*FLAGS, nodes=[a, b])
    assert kubelet.pull(a, lab.registry.push(image, "team/app")).image_id
    (name,) = spares(*wait_spares([b], 1))
    b.stop()
    b.containerd.ctr("images", "tag", *lab.build.locally, name, ":".join(name.rsplit("/", 1)))
    b.containerd.remove(name)
    a.stop()

    b.start(*FLAGS)

    wait_until(lambda: spares(b) == [name], what="the new name", logs=[b.log])
    assert not b.containerd.wrong_digests(image.digests)
    wait_until(lambda: kubelet.names(b, image.blobs[0].digest) == [], what="CRI to report no name")


@pytest.mark.matrix
def test_the_spare_of_a_deleted_release_makes_room_for_the_running_one(lab, nodes):
    a, b, _ = nodes
    old, new = (lab.registry.push(images.image(n, [2 * MIB]), f"team/{n}") for n in (3623, 3624))
    lab.start_nodes(*FLAGS, "--spare-budget=3MiB", nodes=[a, b])
    assert kubelet.pull(a, old).image_id
    wait_spares([b], 1)

    kubelet.remove(a, old)
    assert kubelet.pull(a, new).image_id

    wait_until(lambda: ["3624" in one for one in spares(b)] == [True], what="the new spare", logs=[b.log])


@pytest.mark.matrix
def test_a_corrupt_copy_is_not_stored(lab, nodes):
    a, b, _ = nodes
    image = images.image(3613, [MIB])
    assert kubelet.pull(a, lab.registry.push(image, "team/corrupt")).image_id
    a.containerd.blob_path(image.blobs[0].digest).write_bytes(bytes(image.blobs[0].size))

    lab.start_nodes(*FLAGS, nodes=[a, b])

    wait_metric(b, "spare_copies_total")
    b.stop()
    assert (b.containerd.images(), b.containerd.digests(), b.containerd.ingested_bytes()) == ([], set(), 0)


@pytest.mark.matrix
def test_a_node_that_does_not_replicate_counts_as_a_holder_and_gets_no_spare(lab, nodes):
    a, b, passive = nodes
    shared, single = (lab.registry.push(images.image(seed), f"team/{seed}") for seed in (3614, 3615))
    lab.start_nodes(*FLAGS, nodes=[a, b])
    passive.start(seeds=[a.address])
    assert kubelet.pull(passive, shared).image_id
    a.wait_holders(shared, passive.name)

    for name in (shared, single):
        assert kubelet.pull(a, name).image_id

    assert wait_spares(nodes, 1) == [b]
    wait_until(lambda: not a.metrics()["spegel_gossip_under_replicated_images"], what="enough copies")
    assert b.metrics()["spegel_gossip_spare_copies_total"] == 1


@pytest.mark.matrix
def test_spares_preserve_a_moved_tag_its_old_digest_and_an_import(lab, nodes, tmp_path):
    a, b, c = nodes
    old, new, local = (images.image(seed) for seed in (3616, 3617, 3618))
    source, imported = lab.registry.push(local, "team/source"), "registry.lab/team/moving:imported"
    archive, flags = str(tmp_path / "image.tar"), lab.build.locally
    c.containerd.fetch(source)
    c.containerd.ctr("images", "tag", source, imported)
    c.containerd.ctr("images", "export", *flags, archive, imported)
    remove(c, source)
    lab.start_nodes(*FLAGS, nodes=[a, b])
    a.containerd.ctr("images", "import", *flags, archive)
    for image, count in ((old, 2), (new, 4)):
        name = lab.registry.push(image, "team/moving")
        assert kubelet.pull(a, name).image_id
        wait_spares([b], count)

    a.stop()
    c.start(seeds=[b.address])
    c.wait_members("b", "c")
    c.wait_holders(name, "b")

    lab.registry.stop()
    assert kubelet.pull(c, name).image_id == new.blobs[0].digest
    assert kubelet.pull(c, imported).image_id == local.blobs[0].digest
    assert kubelet.pull(c, name.replace(":latest", f"@{old.root.digest}")).image_id == old.blobs[0].digest


@pytest.mark.matrix
def test_a_tag_pulled_before_the_mirror_was_installed_does_not_roll_back_when_its_node_leaves(lab, nodes):
    a, b, c = nodes
    old, new = (images.image(seed) for seed in (3620, 3621))
    for node, image in ((a, old), (b, new)):
        name = lab.registry.push(image, "team/earlier")
        assert kubelet.pull(node, name).image_id
    lab.start_nodes(*FLAGS, nodes=[a, b])
    probes = "spegel_gossip_registry_probes_total"
    wait_until(lambda: any(node.metrics().get(probes) for node in (a, b)), what="a probe of the registry")
    lab.registry.stop()
    wait_spares([a, b], 2)

    b.stop()
    c.start(seeds=[a.address])
    c.wait_members("a", "c")
    c.wait_settled()

    assert kubelet.pull(c, name).image_id == new.blobs[0].digest


@pytest.mark.matrix
def test_a_spare_goes_to_another_zone_and_a_missing_zone_raises_no_alarm(lab, nodes):
    a, b, c = nodes
    image = images.image(3619)
    name = lab.registry.push(image, "team/zoned")
    lab.start_nodes(*FLAGS, "--zone=east", nodes=[a, b])
    assert kubelet.pull(a, name).image_id
    wait_spares([b], 1)

    def wait_two_copies_in(*zones):
        def listed():
            return [(row["copies"], row["zones"], row["risk"]) for row in a.cli_json("images")["images"]]

        wait_until(lambda: listed() == [(2, list(zones), "")], what=f"two copies in {zones}")
        wait_until(
            lambda: not any(node.metrics()["spegel_gossip_under_replicated_images"] for node in nodes),
            what="the metric to be 0",
        )

    c.start(*FLAGS, "--zone=west", seeds=[a.address])
    wait_spares([c], 1)
    wait_spares([b], 0)
    wait_two_copies_in("east", "west")

    remove(c, image.blobs[0].digest)
    wait_spares([b], 1)
    wait_two_copies_in("east")
