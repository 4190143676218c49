"""`DiskWatch` on a node that has no inotify instance or no watch left."""

import errno
import os
import shutil
from pathlib import Path

import pytest
import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.content_root import ContentRoot
from spegel_gossip.stores.disk_watch import RESCAN_INTERVAL, DiskCallbacks, DiskWatch
from spegel_gossip.util.inotify import Inotify

FIRST, SECOND = Digest.of(b"first"), Digest.of(b"second")
LONG_REST = 10 * RESCAN_INTERVAL


class PolledRoot(ContentRoot):
    """A content directory that counts its listings, and keeps the blobs that `DiskWatch` has reported."""

    def __init__(self, path):
        super().__init__(path)
        self.listings = 0
        self.reported = set()
        self.is_failing = False

    def digests(self):
        self.listings += 1
        if self.is_failing:
            raise OSError(errno.EIO, "Input/output error")
        return super().digests()

    def add(self, digest):
        path = Path(self.blob_path(digest))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


class NoIngests:
    def clear(self): ...
    def scan(self, root): ...


@pytest.fixture(params=[("__init__", errno.EMFILE), ("watch", errno.ENOSPC)], ids=["instances", "watches"])
async def root(request, tmp_path, monkeypatch, nursery):
    method, error = request.param

    def refuse(*_):
        raise OSError(error, os.strerror(error))

    monkeypatch.setattr(Inotify, method, refuse)
    root = PolledRoot(tmp_path)
    callbacks = DiskCallbacks(
        on_watching=lambda: None,
        on_renamed_into_place=root.reported.add,
        on_removal=root.reported.difference_update,
        on_written_in_place=root.reported.add,
        on_file=lambda _: None,
    )
    watch = DiskWatch(NoIngests(), callbacks)
    watch.follow(root)
    nursery.start_soon(watch.run)
    await trio.sleep(LONG_REST + RESCAN_INTERVAL / 2)
    root.add(FIRST)
    # Virtual time does not age the directory.
    os.utime(root.blobs / "sha256", (0, 0))
    await trio.sleep(RESCAN_INTERVAL)
    assert root.reported == {FIRST}
    return root


async def test_an_unchanged_directory_is_not_listed(root, autojump_clock):
    await trio.sleep(LONG_REST)
    root.listings = 0

    await trio.sleep(LONG_REST)

    assert root.listings == 0


async def test_the_next_poll_reports_a_change_after_a_rest(root, autojump_clock):
    await trio.sleep(LONG_REST)
    root.add(SECOND)
    await trio.sleep(RESCAN_INTERVAL)
    assert root.reported == {FIRST, SECOND}

    await trio.sleep(LONG_REST)
    shutil.rmtree(root.blobs)
    await trio.sleep(RESCAN_INTERVAL)
    assert root.reported == set()


async def test_a_second_change_with_the_same_coarse_timestamp_is_reported(root, monkeypatch, autojump_clock):
    signature = root.blobs_signature()
    monkeypatch.setattr(root, "blobs_signature", lambda: signature)
    root.add(SECOND)

    await trio.sleep(RESCAN_INTERVAL)

    assert root.reported == {FIRST, SECOND}


async def test_a_failed_listing_is_repeated(root, autojump_clock):
    root.is_failing = True
    root.add(SECOND)
    await trio.sleep(LONG_REST)

    root.is_failing = False
    await trio.sleep(RESCAN_INTERVAL)

    assert root.reported == {FIRST, SECOND}
