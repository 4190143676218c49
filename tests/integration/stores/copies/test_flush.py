"""A snapshot gets its name only once it would survive a power cut, because no pull repairs a snapshot."""

import pytest
import trio

from integration.stores.copies.apps import LAYER_BYTES, TOOL, V1
from integration.stores.copies.node import A_WHILE
from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.stores.containerd.copies.flush import IDLE_UNWRITTEN_BYTES
from spegel_gossip.stores.containerd.copies.unpack import MAX_UNPACK_WAIT

MUCH_DATA = 2 * IDLE_UNWRITTEN_BYTES

each_flush = pytest.mark.parametrize(
    ("has_journal", "has_unreadable_files", "flush"),
    [(True, False, "commit journal"), (False, False, "flush each file"), (True, True, "syncfs")],
)


@each_flush
async def test_a_layer_is_flushed_in_the_cheapest_safe_way_before_it_is_named(
    node, has_journal, has_unreadable_files, flush
):
    node.disk.has_journal = has_journal
    node.disk.has_unreadable_files = has_unreadable_files

    await node.add(TOOL.warm)

    assert node.disk.steps == ["extract tool", "write data", flush, "name tool"]
    assert list(node.containerd.snapshots) == [TOOL.chain_ids["tool"]]


@each_flush
@pytest.mark.parametrize("fails_early", [True, False])
async def test_a_failed_write_discards_the_layer(node, has_journal, has_unreadable_files, flush, fails_early):
    node.disk.has_journal = has_journal
    node.disk.has_unreadable_files = has_unreadable_files
    node.disk.failing_step = "write data" if fails_early else flush

    with pytest.raises(ContentStoreError, match="could not be written to disk"):
        await node.add(TOOL.warm)

    assert "name tool" not in node.disk.steps
    assert not node.contents


async def test_a_commit_of_metadata_that_misses_a_file_falls_back_to_the_whole_file_system(node):
    node.disk.has_journal = False
    node.disk.delays["flush each file"] = A_WHILE

    async with node.adding(TOOL.warm):
        node.disk.has_unreadable_files = True

    assert node.disk.steps == ["extract tool", "write data", "flush each file", "syncfs", "name tool"]


async def test_containerd_flushes_the_snapshots_if_they_are_not_mounted(node):
    node.unmount_snapshots()

    await node.add(TOOL.warm)

    assert node.disk.steps == ["extract tool", "syncfs by containerd", "syncfs", "name tool"]


async def test_containerd_alone_flushes_if_the_content_is_not_mounted_either(node, monkeypatch):
    node.unmount_snapshots()
    monkeypatch.setattr(node.store, "content_directory", lambda: None)

    await node.add(TOOL.warm)

    assert node.disk.steps == ["extract tool", "syncfs by containerd", "name tool"]


async def test_nothing_is_extracted_once_the_mount_of_the_snapshots_is_lost(node):
    await node.spares.refresh()
    node.unmount_snapshots()

    with pytest.raises(ContentStoreError, match="check its mount"):
        await node.add(TOOL.warm)

    assert node.disk.steps == []


async def test_data_is_written_again_if_the_extraction_ends_during_a_pass(node):
    node.disk.delays["extract tool"] = node.disk.delays["write data"] = A_WHILE

    await node.add(TOOL.warm)

    assert node.disk.steps == ["extract tool", "write data", "write data", "commit journal", "name tool"]


@pytest.fixture
def busy_node(node):
    """A node that must flush its whole file system, where another program has much unwritten data."""
    node.disk.has_unreadable_files = True
    node.disk.unwritten_bytes = MUCH_DATA
    return node


async def test_a_whole_flush_waits_until_little_but_the_layer_itself_is_unwritten(busy_node):
    async with busy_node.adding(TOOL.warm):
        await trio.sleep(A_WHILE)
        assert "syncfs" not in busy_node.disk.steps

        busy_node.disk.unwritten_bytes = IDLE_UNWRITTEN_BYTES + LAYER_BYTES
        await trio.sleep(A_WHILE)
        assert "syncfs" in busy_node.disk.steps


async def test_all_layers_of_an_image_share_one_limited_wait_for_the_disk(busy_node):
    async with busy_node.adding(V1.warm):
        await trio.sleep(MAX_UNPACK_WAIT)

        assert busy_node.unpacked_layers == ["base", "v1"]


async def test_a_whole_flush_is_dropped_if_a_pull_unpacks_the_layer_meanwhile(busy_node):
    async with busy_node.adding(TOOL.warm):
        await busy_node.pull(TOOL)

    assert busy_node.disk.steps == ["extract tool", "write data"]


async def test_containerd_need_not_count_the_files_of_a_layer_if_the_mirror_could_open_them_all(node):
    node.disk.delays["write data"] = A_WHILE

    async with node.adding(TOOL.warm):
        node.failing_call = "Snapshots/Usage"

    assert node.unpacked_layers == ["tool"]
