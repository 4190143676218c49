"""The mirror makes the snapshots that a pull would make, and gives way to pulls while it does."""

import os
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from integration.stores.copies.apps import (
    ENCRYPTED,
    FOR_ARM,
    TOOL,
    V1,
    V2,
    WITH_INDEX,
    WITH_INVALID_CONFIG,
    App,
)
from integration.stores.copies.node import A_WHILE, MOMENT, PLATFORM, wall_clock
from simulation.containerd_api import Channel, Code
from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.stores.containerd.api import cri_pb2
from spegel_gossip.stores.containerd.copies.records import CopyKind
from spegel_gossip.stores.containerd.copies.snapshots import SnapshotService
from spegel_gossip.stores.containerd.copies.unpack import (
    MAX_EXTRACTION_AGE,
    MAX_UNPACK_WAIT,
    TAKEOVER_INTERVAL,
)
from spegel_gossip.stores.containerd.copies.unpacked import unpacked_parts


async def test_each_snapshot_is_named_by_its_chain_id_and_stands_on_the_layer_below(node):
    await node.add(V1.warm)

    base, top = V1.chain_ids.values()
    assert {name: one.parent for name, one in node.containerd.snapshots.items()} == {base: "", top: base}


async def test_a_layer_that_is_unpacked_already_is_not_downloaded_even_if_its_blob_is_gone(node):
    node.containerd.discards_layers = True
    await node.pull(V1)

    await node.add(V2.warm)

    assert node.peers.requested_layers == node.extracted_layers == ["v2"]


async def test_upper_layers_arrive_while_a_lower_layer_is_extracted(node):
    node.disk.delays["extract base"] = A_WHILE

    async with node.adding(V1.warm):
        assert node.stored_layers == ["base", "v1"]


async def test_an_image_without_layers_can_be_warmed(node):
    await node.add(App("empty:v1", []).warm)

    assert node.copy_kinds == [CopyKind.WARM]


async def test_a_layer_cannot_take_the_name_of_another_images_layer(node):
    forged = App("forged:v1", ["forged"], diff_id=lambda _digest: V1.chain_ids["base"])

    with pytest.raises(ContentStoreError, match="does not match the image's config"):
        await node.add(forged.warm)

    assert node.disk.steps == ["extract forged"]
    assert not node.contents


@pytest.mark.parametrize(
    "app",
    [FOR_ARM, App("old:v1", ["old"], architecture="386"), ENCRYPTED, WITH_INVALID_CONFIG],
    ids=lambda app: app.name,
)
async def test_an_image_that_the_mirror_must_not_unpack_is_declined_before_its_layers_are_downloaded(
    node, app
):
    with pytest.raises(ContentStoreError, match=r"does not describe layers|only a pull"):
        await node.add(app.warm)

    assert node.peers.requested_layers == []
    assert not node.contents


@pytest.mark.parametrize(
    ("version", "has_budget", "reason"), [("1.7.13", True, "can flush"), ("1.7.14", False, "cannot measure")]
)
async def test_a_node_that_cannot_flush_or_measure_its_snapshots_warms_nothing(
    node, version, has_budget, reason
):
    node.containerd.version = version
    node.unmount_snapshots()
    node.restart(has_budget=has_budget)

    await node.spares.refresh()
    assert reason in node.spares.obstacle.summary
    with pytest.raises(ContentStoreError, match=reason):
        await node.add(TOOL.warm)


async def test_the_snapshotter_is_looked_up_again_only_after_containerd_has_restarted(node):
    before = await node.copier.unpacker.snapshotter()
    node.containerd.snapshot_directory += "-moved"
    assert await node.copier.unpacker.snapshotter() == before

    for node.containerd.is_running in False, True:
        node.containerd.changed.unpark_all()
        await trio.sleep(MOMENT)

    assert (await node.copier.unpacker.snapshotter()).root == Path(node.containerd.snapshot_directory)


async def test_unpacking_waits_for_the_pull_of_another_image_but_not_forever(node):
    with node.pull_extracting(TOOL, "tool"):
        async with node.adding(V1.warm):
            await trio.sleep(MAX_UNPACK_WAIT - 1)
            assert node.spares.is_waiting_for_pull
            assert node.extracted_layers == []

            await trio.sleep(1)
            assert not node.spares.is_waiting_for_pull
            assert node.unpacked_layers == ["base", "v1"]


async def test_a_pull_of_the_same_layer_goes_first_however_long_it_takes(node):
    with node.pull_extracting(V1, "base"):
        async with node.adding(V2.warm):
            await trio.sleep(MAX_UNPACK_WAIT + A_WHILE)
            await node.pull(V1)

    assert node.extracted_layers == ["v2"]


@pytest.mark.parametrize(
    ("age", "uptime"),
    [
        pytest.param(MAX_EXTRACTION_AGE, 2 * MAX_EXTRACTION_AGE, id="its client was killed"),
        pytest.param(A_WHILE, 0, id="containerd has restarted"),
    ],
)
async def test_the_leftover_of_a_dead_pull_delays_nothing(node, age, uptime):
    started_at = wall_clock() - uptime
    os.utime(node.config.address, (started_at, started_at))

    with node.pull_extracting(TOOL, "tool", age=age):
        async with node.adding(TOOL.warm):
            assert node.unpacked_layers == ["tool"]


async def test_pulls_of_other_images_restart_a_layer_only_once(node):
    node.disk.delays["extract tool"] = 2 * A_WHILE

    async with node.adding(TOOL.warm):
        with node.pull_extracting(V1, "base"):
            await trio.sleep(MOMENT)
        assert not node.containerd.snapshots

        await trio.sleep(A_WHILE)
        with node.pull_extracting(V1, "v1"):
            await trio.sleep(MOMENT)

    assert node.extracted_layers == ["tool", "tool"]


async def test_the_pull_of_another_image_does_not_restart_a_layer_that_only_awaits_its_flush(node):
    node.disk.delays["commit journal"] = A_WHILE

    async with node.adding(TOOL.warm):
        with node.pull_extracting(V1, "base"):
            await trio.sleep(MOMENT)

    assert node.extracted_layers == ["tool"]


async def test_a_pull_that_names_a_shared_layer_first_does_not_fail_the_copy(node):
    node.disk.delays["extract base"] = A_WHILE

    async with node.adding(V2.warm):
        await node.pull(V1)

    assert node.unpacked_layers == ["base", "v1", "v2"]


async def test_a_pull_of_the_same_image_waits_for_the_current_layer_and_unpacks_the_rest(node):
    node.disk.delays["extract base"] = A_WHILE

    async with node.adding(V1.warm):
        with node.pull_extracting(TOOL, "tool"):  # This must not interrupt a layer that a pull awaits.
            assert await node.copier.let_pull_take_over(V1.warm.manifest.digest)
        assert node.unpacked_layers == ["base"]
        await node.pull(V1)

    assert node.extracted_layers == ["base"]


async def test_a_pull_must_ask_again_if_the_current_layer_outlasts_its_request(node):
    node.disk.delays["extract base"] = TAKEOVER_INTERVAL + A_WHILE

    async with node.adding(V1.warm):
        assert not await node.copier.let_pull_take_over(V1.warm.manifest.digest)
        assert await node.copier.let_pull_take_over(V1.warm.manifest.digest)
        await trio.sleep(MOMENT)
        assert node.extracted_layers == ["base"]


@pytest.mark.parametrize(("pulled", "slow_step"), [(V1, "extract tool"), (TOOL, "commit journal")])
async def test_a_pull_waits_neither_for_another_image_nor_for_a_slow_flush(node, pulled, slow_step):
    node.disk.delays[slow_step] = A_WHILE

    async with node.adding(TOOL.warm):
        assert await node.copier.let_pull_take_over(pulled.warm.manifest.digest)
        assert node.unpacked_layers == []


async def needed_parts(node, app):
    return await unpacked_parts(node.store, node.copier.unpacker, app.packed.root.digest, PLATFORM)


@pytest.mark.parametrize("app", [V1, WITH_INDEX], ids=["manifest", "index"])
async def test_an_image_counts_as_unpacked_only_with_a_snapshot_of_every_layer(node, app):
    await node.pull(V2)
    assert not await needed_parts(node, app)

    await node.add(app.packed)
    assert not await needed_parts(node, app)

    await node.pull(app)
    assert await needed_parts(node, app) == {blob.digest for blob in app.packed.blobs}

    node.failing_call = "Snapshots/Usage"
    assert not await needed_parts(node, app)


@pytest.mark.parametrize("app", [FOR_ARM, WITH_INVALID_CONFIG], ids=lambda app: app.name)
async def test_an_image_that_this_node_cannot_run_does_not_count_as_unpacked(node, app):
    await node.pull(app)

    assert not await needed_parts(node, app)


async def test_a_node_without_cri_unpacks_into_overlayfs(node):
    node.failing_call = "RuntimeService/Status"
    node.failure = Code.UNIMPLEMENTED

    assert (await node.copier.unpacker.snapshotter()).name == "overlayfs"
    assert "ImageService/ImageFsInfo" not in node.calls


async def test_the_snapshotter_is_the_one_whose_directory_cri_reports(node, monkeypatch):
    disk = {"fs_id": {"mountpoint": str(node.config.root / "io.containerd.snapshotter.v1.stargz")}}
    response = cri_pb2.ImageFsInfoResponse(image_filesystems=[disk])
    monkeypatch.setattr(Channel, "imageservice_imagefsinfo", lambda *_: response)

    with pytest.raises(ContentStoreError, match="its snapshotter is stargz"):
        await node.add(TOOL.warm)


async def test_the_snapshots_are_found_where_containerds_root_is_mounted(node, tmp_path):
    mount = tmp_path / "host"
    mount.symlink_to(node.config.root)

    with closing(SnapshotService(replace(node.config, root=mount))) as service:
        assert service.find_snapshotter().directory.is_relative_to(mount)
