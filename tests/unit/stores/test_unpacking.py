"""What the mirror unpacks in containerd's place, and what it declines."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from lab import images
from spegel_gossip.config.values import parse_free_space
from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.image_config import parse_image_config_untrusted
from spegel_gossip.stores.containerd.copies.snapshots import Snapshotter
from spegel_gossip.stores.containerd.copies.spares import unix_time
from spegel_gossip.stores.containerd.copies.unpack import plan_layers
from spegel_gossip.stores.containerd.disk.space import DiskSpace

IMAGE = images.image(1)
USUAL = Snapshotter(name="overlayfs", root=Path("/snapshots"), directory=Path("/snapshots"), can_sync=True)


def plan(**layer):
    manifest = json.loads(IMAGE.root.head)
    manifest["layers"][0] |= layer
    return plan_layers(json.dumps(manifest).encode(), [Digest.parse(IMAGE.blobs[1].digest)])


@pytest.mark.parametrize(
    "media_type",
    ["application/vnd.oci.image.layer.v1.tar+zstd", "application/vnd.docker.image.rootfs.diff.tar.gzip"],
)
def test_a_snapshot_inherits_only_the_annotations_that_are_meant_for_it(media_type):
    (layer,) = plan(
        mediaType=media_type, annotations={"containerd.io/snapshot/a": "1", "containerd.io/gc.root": "1"}
    )

    assert layer.labels["containerd.io/snapshot/a"] == "1"
    assert "containerd.io/gc.root" not in layer.labels


@pytest.mark.parametrize(
    "layer",
    [
        {"mediaType": "application/vnd.oci.image.layer.v1.tar+gzip+encrypted"},
        {"annotations": {"containerd.io/snapshot/uidmapping": "0:1000:1"}},
        {"annotations": {"containerd.io/snapshot/x": "\ud800"}},
    ],
)
def test_a_layer_whose_result_depends_on_containerd_is_declined(layer):
    with pytest.raises(ContentStoreError, match="only a pull"):
        plan(**layer)


@pytest.mark.parametrize(
    ("changes", "has_budget", "reason"),
    [
        ({"can_sync": False}, False, None),
        ({"name": "stargz"}, True, "snapshotter is stargz"),
        ({"directory": None}, False, "cannot measure"),
        ({"directory": None}, True, None),
        ({"directory": None, "can_sync": False}, True, "flush"),
    ],
)
def test_a_node_declines_unless_it_can_unpack_safely(changes, has_budget, reason):
    obstacle = replace(USUAL, **changes).obstacle(has_budget=has_budget)

    assert obstacle is None if reason is None else reason in obstacle.summary


@pytest.mark.parametrize(
    ("floor", "inodes", "free", "has_inodes"),
    [("10%", 100, 10, True), ("10%", 100, 9, False), ("1GiB", 100, 15, False), ("10%", 0, 0, True)],
)
def test_the_floor_covers_inodes(floor, inodes, free, has_inodes):
    disk = DiskSpace(total=1, free=1, inodes=inodes, free_inodes=free)

    assert (parse_free_space(floor).inode_headroom(disk) >= 0) == has_inodes


@pytest.mark.parametrize(
    ("created", "built_at"),
    [
        ("1970-01-01T00:01:00.123456789Z", 60.123),
        ("1970-01-01t02:00:00+01:00", 3600),
        ("0001-01-01T00:00:00Z", 0),
        ("yesterday", 0),
        (None, 0),
    ],
)
def test_the_build_time_is_read_from_the_config(created, built_at):
    config = json.loads(IMAGE.blobs[0].head) | {"created": created}

    assert unix_time(parse_image_config_untrusted(json.dumps(config).encode()).created) == built_at


def test_a_new_snapshots_directory_is_not_taken_for_a_parents():
    snapshotter = replace(USUAL, root=Path("/snapshots/99/c"), directory=Path("/host"))
    mount = b"upperdir=/snapshots/99/c/snapshots/10/fs lowerdir=/snapshots/99/c/snapshots/9/fs"

    assert snapshotter.directory_of([mount]) == Path("/host/10")
    assert snapshotter.directory_of([b"/dev/mapper/thin"]) is None


@pytest.mark.parametrize("diff_ids", [[], [Digest.of(b"first"), Digest.of(b"second")]], ids=["fewer", "more"])
def test_a_config_must_list_as_many_layers_as_the_manifest(diff_ids):
    with pytest.raises(ContentStoreError, match="does not list its layers"):
        plan_layers(IMAGE.root.head, diff_ids)


def test_only_an_upper_layer_is_labelled_with_a_parent():
    image = images.image(1, layer_sizes=[0, 0])

    base, top = plan_layers(image.root.head, [Digest.parse(layer.digest) for layer in image.blobs[1:]])

    parent_label = "containerd.io/snapshot/parent-chain-id"
    assert parent_label not in base.labels
    assert top.labels[parent_label] == base.chain_id
