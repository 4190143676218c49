"""Flushing a snapshot's files, which come from an image."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from spegel_gossip.stores.containerd.copies import writeback
from spegel_gossip.stores.containerd.copies.flush import SnapshotFlush
from spegel_gossip.stores.containerd.copies.snapshots import Snapshotter, Usage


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


def refuse_to_open(monkeypatch, name, error):
    """Permissions do not stop a test that runs as root."""

    def refusing(call):
        def checked(path, *arguments, **options):
            if str(path).endswith(f"/{name}"):
                raise OSError(error, os.strerror(error))
            return call(path, *arguments, **options)

        return checked

    monkeypatch.setattr(os, "open", refusing(os.open))
    monkeypatch.setattr(os, "scandir", refusing(os.scandir))


@pytest.mark.parametrize("snapshotter", ["overlayfs", "native"])
@pytest.mark.parametrize(
    ("refused", "error", "has_journal", "is_flushed"),
    [
        ("nothing", errno.EACCES, False, True),
        ("partial", errno.EACCES, True, True),
        ("lock", errno.EACCES, True, True),
        ("home", errno.EACCES, True, False),
        ("secret", errno.EACCES, True, False),
        ("partial", errno.EMFILE, True, False),
        ("partial", errno.EACCES, False, False),
    ],
)
async def test_only_data_that_cannot_be_opened_needs_a_flush_of_a_whole_journalled_file_system(
    tmp_path, monkeypatch, snapshotter, refused, error, has_journal, is_flushed
):
    files = tmp_path / "snapshots/1" / ("fs" if snapshotter == "overlayfs" else "")
    for directory in ("partial", "home"):
        (files / directory).mkdir(parents=True)
    (files / "home/secret").write_bytes(b"x")
    (files / "lock").touch()
    (files / "hard").hardlink_to(files / "lock")
    (files / "soft").symlink_to("home")
    refuse_to_open(monkeypatch, refused, error)
    monkeypatch.setattr(writeback, "has_journal", lambda _directory: has_journal)
    monkeypatch.setattr(writeback, "_BTRFS_IOC_START_SYNC", 0)  # in case the test runs on btrfs
    flush = SnapshotFlush(
        link=SimpleNamespace(run=trio.to_thread.run_sync),
        service=SimpleNamespace(usage=lambda _key: Usage(inodes=6), prepare=lambda *_: []),
        snapshotter=Snapshotter(
            name=snapshotter, root=tmp_path, directory=tmp_path / "snapshots", can_sync=True
        ),
        lease="lease",
        key="key",
        mounts=[bytes(files)],
        file_system=None,
    )
    (extracted := trio.Event()).set()

    await flush.write_data(extracted)

    assert await flush.commit_metadata() == is_flushed


@pytest.mark.parametrize(
    ("kind", "journal_task", "has_journal"),
    [("xfs", "", True), ("ext4", "123\n", True), ("ext4", "<none>\n", False), ("zfs", "", False)],
)
def test_only_xfs_and_journalled_ext4_are_trusted_to_commit_all_metadata_at_once(
    tmp_path, kind, journal_task, has_journal
):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writeback, "file_system_type", lambda _device: kind)
        patch.setattr(Path, "readlink", lambda _path: Path("sda1"))
        patch.setattr(Path, "read_text", lambda _path: journal_task)

        assert writeback.has_journal(tmp_path) == has_journal


@pytest.mark.parametrize(("refused", "is_complete"), [("empty", True), ("data", False)])
async def test_a_transaction_of_btrfs_covers_forbidden_files_only_if_they_are_empty(
    tmp_path, monkeypatch, refused, is_complete
):
    (tmp_path / "empty").touch()
    (tmp_path / "data").write_bytes(b"x")
    refuse_to_open(monkeypatch, refused, errno.EACCES)
    monkeypatch.setattr(writeback, "fcntl", SimpleNamespace(ioctl=lambda *_: b""))

    covered = await trio.to_thread.run_sync(writeback.flush_tree, tmp_path)

    assert covered.is_complete == is_complete


def test_an_error_of_the_kernel_is_raised():
    no_descriptor = -1

    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        writeback.flush_file_system(no_descriptor)


async def test_a_pass_keeps_a_limited_number_of_files_open(tmp_path, monkeypatch):
    for number in range(2 * writeback.MAX_OPEN_FILES):
        (tmp_path / str(number)).touch()
    batches = []
    monkeypatch.setattr(writeback, "_flush_files", batches.append)

    await trio.to_thread.run_sync(writeback.flush_tree, tmp_path)

    assert max(map(len, batches)) == writeback.MAX_OPEN_FILES
