"""tests/e2e/storage/test_small_disks.py has the real btrfs."""

import os
from pathlib import Path

import pytest
import trio

from spegel_gossip.stores.containerd.disk import gauge
from spegel_gossip.stores.containerd.disk.gauge import COMMIT_DELAY, PROMPT_DELAY, DiskGauge

# Sizes in bytes.
DISK_BYTES = 1000
FREE_AT_FIRST = 170
LARGE_BLOB = 20
SMALL_BLOB = 5
WRITTEN_BY_OTHERS = 10


class FileSystem:
    """Shows whatever `free` is set to."""

    def __init__(self, kind, monkeypatch, directory):
        self.free = FREE_AT_FIRST
        monkeypatch.setattr(
            os, "statvfs", lambda _: os.statvfs_result((1, 1, DISK_BYTES, 0, self.free, 0, 0, 0, 0, 0))
        )
        monkeypatch.setattr(gauge, "file_system_type", lambda _device: kind)
        self.gauge = DiskGauge(lambda: directory)

    def delete(self, size, *, shown):
        before = self.gauge.measure()
        self.free += shown
        self.gauge.count_freed(size, before=before)

    def measured(self):
        return self.gauge.measure().free


@pytest.fixture
def btrfs(monkeypatch, tmp_path):
    return FileSystem("btrfs", monkeypatch, tmp_path)


async def test_deleted_bytes_count_once_before_and_after_the_commit(btrfs, autojump_clock):
    btrfs.delete(LARGE_BLOB, shown=0)
    btrfs.delete(SMALL_BLOB, shown=0)
    btrfs.free -= WRITTEN_BY_OTHERS
    await trio.sleep(COMMIT_DELAY - 1)
    really_free = FREE_AT_FIRST + LARGE_BLOB + SMALL_BLOB - WRITTEN_BY_OTHERS
    assert btrfs.measured() == really_free

    btrfs.free += LARGE_BLOB + SMALL_BLOB
    assert btrfs.measured() == really_free


async def test_bytes_that_never_show_stop_counting(btrfs, autojump_clock):
    btrfs.delete(LARGE_BLOB, shown=0)

    await trio.sleep(COMMIT_DELAY)

    assert btrfs.measured() == FREE_AT_FIRST


async def test_on_ext4_space_that_another_program_has_taken_at_once_is_not_free(
    monkeypatch, tmp_path, autojump_clock
):
    ext4 = FileSystem("ext4", monkeypatch, tmp_path)
    ext4.delete(LARGE_BLOB, shown=-WRITTEN_BY_OTHERS)

    await trio.sleep(PROMPT_DELAY)

    assert ext4.measured() == FREE_AT_FIRST - WRITTEN_BY_OTHERS


async def test_a_deletion_without_an_earlier_measurement_is_not_counted(btrfs):
    btrfs.gauge.count_freed(LARGE_BLOB, before=None)

    assert btrfs.measured() == FREE_AT_FIRST


def test_the_type_of_a_file_system_is_found_by_its_device():
    assert gauge.file_system_type(Path("/proc").stat().st_dev) == "proc"
