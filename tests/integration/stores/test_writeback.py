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
