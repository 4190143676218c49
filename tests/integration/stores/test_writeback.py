"""Flushing a snapshot's files, which come from an image."""

import os

import trio

from spegel_gossip.stores.containerd.copies import writeback


async def test_files_and_directories_are_flushed_without_opening_links_or_special_files(
    tmp_path, monkeypatch
):
    tree, flushed = tmp_path / "tree", []
    (tree / "directory").mkdir(parents=True)
    (tree / "directory/large").write_bytes(bytes(writeback.CHUNK_BYTES + 1))
    (tree / "outside").symlink_to(tmp_path)
    (tree / "dangling").symlink_to("missing")
    os.mkfifo(tree / "pipe")
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed.append(os.fstat(descriptor).st_ino))

    await trio.to_thread.run_sync(writeback.flush_tree, tree)

    assert flushed == [(tree / name).stat().st_ino for name in ("", "directory", "directory/large")]


async def test_a_pass_says_that_it_could_not_open_a_file_and_covers_the_others(tmp_path, monkeypatch):
    count = 2 * writeback.MAX_OPEN_FILES
    for number in range(count):
        (tmp_path / str(number)).write_bytes(b"x")
    whole = await trio.to_thread.run_sync(writeback.write_tree, tmp_path)
    monkeypatch.chdir(tmp_path)
    for _ in range(17):  # Even root cannot open a path of this length.
        await trio.Path("d" * 255).mkdir()
        os.chdir("d" * 255)

    partial = await trio.to_thread.run_sync(writeback.write_tree, tmp_path)

    assert (whole.files, whole.is_complete) == (count + 1, True)
    assert partial.files > count
    assert not partial.is_complete
