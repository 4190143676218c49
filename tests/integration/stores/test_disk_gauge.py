"""tests/e2e/storage/test_small_disks.py has the real btrfs."""

import os
from pathlib import Path

import pytest
import trio

from spegel_gossip.stores.containerd.disk import gauge
from spegel_gossip.stores.containerd.disk.gauge import COMMIT_DELAY, DiskGauge


class FileSystem:
    """Shows whatever `free` is set to."""

    def __init__(self, kind, monkeypatch, directory):
        self.free = 170
        monkeypatch.setattr(
            os, "statvfs", lambda _: os.statvfs_result((1, 1, 1000, 0, self.free, 0, 0, 0, 0, 0))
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
    btrfs.delete(20, shown=0)
    btrfs.delete(5, shown=0)
    btrfs.free -= 10
    await trio.sleep(29)
    assert btrfs.measured() == 185

    btrfs.free += 25
    assert btrfs.measured() == 185


async def test_bytes_that_never_show_stop_counting(btrfs, autojump_clock):
    btrfs.delete(20, shown=0)

    await trio.sleep(COMMIT_DELAY)

    assert btrfs.measured() == 170


async def test_on_ext4_space_that_another_program_has_taken_at_once_is_not_free(
    monkeypatch, tmp_path, autojump_clock
):
    ext4 = FileSystem("ext4", monkeypatch, tmp_path)
    ext4.delete(20, shown=-5)

    await trio.sleep(1)

    assert ext4.measured() == 165


async def test_a_deletion_without_an_earlier_measurement_is_not_counted(btrfs):
    btrfs.gauge.count_freed(20, before=None)

    assert btrfs.measured() == 170


def test_the_type_of_a_file_system_is_found_by_its_device():
    assert gauge.file_system_type(Path("/proc").stat().st_dev) == "proc"
