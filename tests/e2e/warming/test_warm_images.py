"""Warm images on real containerds, pulled through CRI."""

import json

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.images import MIB
from lab.process import wait_until
from lab.tokens import LOGIN
from lab.warming import ROOMY, boot, placeholder_id, snapshots, wait_idle, wait_warm, warm
from spegel_gossip.stores.containerd.copies.records import CopyKind

CONTAINERD_VERSIONS = BOTH


def test_an_update_is_unpacked_where_its_repository_is_used_and_still_needs_the_login(lab):
    a, b, c = boot(lab, "discard_unpacked_layers = true")
    old, new = images.derived_images(4400, shared_layers=[MIB], own_layers=[5 * MIB, 0])
    old_name, name = lab.registry.push(old, "team/app", "v1"), lab.registry.push(new, "team/app", "v2")
    lab.registry.start(is_private=True)
    for node in (a, b):
        assert kubelet.pull(node, old_name, LOGIN).image_id  # No node keeps the base layer.
    lab.start_nodes("--warm-updates", ROOMY)
    wait_idle(b)
    lab.registry.forget()

    assert kubelet.pull(a, name, LOGIN).image_id
    wait_warm(b, new)
    unpacked = snapshots(b)
    assert len(unpacked) == 3
    assert (c.containerd.digests(), snapshots(c)) == (set(), [])
    wait_until(
        lambda: [row["warm"] for row in c.cli_json("images", ":v2")["images"]] == [1],
        what="`images` to show the warm image",
    )

    assert kubelet.names(b, name) is None
    assert kubelet.names(b, new.blobs[0].digest) is None  # A pod cannot start from the image's ID.
    for reference in (name, name.replace(":v2", f"@{new.root.digest}")):
        assert not kubelet.pull(b, reference).image_id
    assert "is unfinished" in b.cli("doctor", name)
    assert kubelet.pull(b, name, LOGIN).image_id == new.blobs[0].digest
    assert all(one.startswith("registry.lab/") for one in kubelet.names(b, name))
    wait_warm(b)

    assert snapshots(b) == unpacked
    assert {one.client for one in lab.registry.requests() if one.is_blob} == {a.address}
    assert not b.containerd.wrong_digests(layer.digest for layer in new.blobs[2:])
    assert "fast" in b.cli("doctor", name)


def test_everything_that_a_warm_node_lists_can_be_exported_and_imported(lab, tmp_path):
    a, b, c = boot(lab)
    flags = ("--min-copies=2", "--min-copies-match=spared", "--spare-delay=1s")
    lab.start_nodes("--warm=team/app", ROOMY, *flags, nodes=[a, b])
    warmed, spare = images.index(4412), images.image(4413)
    for image, repository in ((warmed, "team/app"), (spare, "spared")):
        assert kubelet.pull(a, lab.registry.push(image, repository)).image_id
    wait_warm(b, warmed)
    wait_until(lambda: len(b.containerd.images()) == 2, what="the spare", logs=[b.log])
    names, archive = b.containerd.images(), str(tmp_path / "all.tar")

    b.containerd.ctr("images", "export", *lab.build.locally, archive, *names)
    c.containerd.ctr("images", "import", *lab.build.locally, archive)

    assert set(names) <= set(c.containerd.images())
    assert warmed.digests.isdisjoint(c.containerd.digests())


@pytest.mark.matrix
@pytest.mark.parametrize("ending", ["cleanup", "no --warm", "--min-free-space=100%", "kubelet"])
def test_a_joining_node_warms_the_latest_matching_image_and_leaves_nothing_behind(lab, ending):
    a, b, _ = boot(lab)
    old, new, other = images.image(4401), images.index(4402), images.image(4403)
    lab.start_nodes(nodes=[a])
    for image, repository, tag in ((old, "team/app", "v1"), (new, "team/app", "v2"), (other, "other", "v1")):
        assert kubelet.pull(a, lab.registry.push(image, repository, tag)).image_id
    a.containerd.fetch(lab.registry.push(images.index(4404, ["s390x"]), "team/foreign"))
    lab.registry.stop()

    b.start("--warm=/team/", ROOMY, seeds=[a.address])
    b.wait_members("a", "b")
    wait_idle(b)
    assert warm(b) == [new.root.digest]
    assert len(snapshots(b)) == 2

    if ending == "kubelet":
        kubelet.enable_cri([b])
        kubelet.remove(b, placeholder_id(b))
        lab.registry.start()
        later = images.image(4411)
        assert kubelet.pull(a, lab.registry.push(later, "team/later")).image_id
        wait_warm(b, later)
        wait_idle(b)
        assert warm(b) == [later.root.digest]
        kubelet.remove(b, placeholder_id(b))
    elif ending == "cleanup":
        b.stop()
        b.cli("cleanup", "content", f"--containerd-address={b.containerd.socket}")
    else:
        b.stop()
        b.containerd.ctr("leases", "create", f"--id={CopyKind.WARM.containerd_lease}")  # as after a crash
        b.start(*([] if ending == "no --warm" else ["--warm=/team/", ending]), seeds=[a.address])
    wait_until(lambda: not b.containerd.digests() and not snapshots(b), what="the space", logs=[b.log])
    assert not b.containerd.images()
    wait_until(lambda: not b.containerd.ctr("leases", "ls", "-q"), what="the lease to go", logs=[b.log])


@pytest.mark.matrix
def test_only_the_latest_build_stays_within_the_budget_in_the_nodes_own_snapshotter(lab):
    a, b, _ = boot(lab, 'snapshotter = "native"\nuse_local_image_pull = true')
    lab.start_nodes("--warm=team/app", "--spare-budget=5MiB", ROOMY, nodes=[a, b])
    for seed in (4405, 4406):
        image = images.image(seed, [MIB], compressed=True)
        name = lab.registry.push(image, "team/app")
        assert kubelet.pull(a, name).image_id
        wait_warm(b, image)
    wait_until(lambda: len(snapshots(b, "native")) == 1, what="the older snapshot to go")
    assert not snapshots(b)
    wait_idle(b)
    assert 2 * MIB < b.metrics()["spegel_gossip_spare_bytes"] < 3 * MIB

    assert kubelet.pull(a, lab.registry.push(images.image(4407, [6 * MIB]), "team/app")).image_id

    wait_until(lambda: "--spare-budget" in json.dumps(b.admin("/findings")), what="a warning", logs=[b.log])
    assert warm(b) == [image.root.digest]


@pytest.mark.matrix
def test_a_pull_takes_over_an_image_that_is_being_unpacked(lab):
    a, b, _ = boot(lab, "discard_unpacked_layers = true")
    image = images.image(4408, [0, 400 * MIB, 0])
    name = lab.registry.push(image, "team/app")
    lab.start_nodes("--warm=team/app", ROOMY, nodes=[a, b])
    assert kubelet.pull(a, name).image_id
    wait_until(lambda: len(snapshots(b)) >= 2, what="the large layer to be unpacked", logs=[b.log])

    assert kubelet.pull(b, name).image_id

    wait_until(lambda: not b.containerd.ctr("leases", "ls", "-q") and not warm(b), what="warming to end")
    wait_until(lambda: len(snapshots(b)) == 3, what="unfinished snapshots to go", logs=[b.log])
    assert not b.containerd.wrong_digests(image.digests)
    assert "cannot warm" not in json.dumps(b.admin("/findings"))


@pytest.mark.matrix
def test_a_layer_is_not_unpacked_under_the_name_of_another(lab):
    a, b, _ = boot(lab)
    honest, other = images.image(4409), images.image(4410)
    mislabelled = images.image_of([(other.blobs[1], honest.blobs[1].digest)], "mislabelled", "amd64")
    lab.start_nodes("--warm=team/app", ROOMY, nodes=[a, b])

    a.containerd.fetch(lab.registry.push(mislabelled, "team/app"))

    wait_until(lambda: "does not match" in json.dumps(b.admin("/findings")), what="a warning", logs=[b.log])
    assert (b.containerd.images(), b.containerd.digests(), snapshots(b)) == ([], set(), [])
