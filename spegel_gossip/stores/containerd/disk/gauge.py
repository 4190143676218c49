"""Measures a file system, and counts deleted bytes as free until the file system reports them as free.

btrfs reports freed space only at its next commit. Until then, the keeper would delete more and more.
During that delay, the gauge overestimates the freed space on a disk that compresses or keeps snapshots.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.stores.containerd.disk.space import DiskSpace
from spegel_gossip.util.paths import exists

PROMPT_FILE_SYSTEMS: Final = ("ext4", "xfs", "tmpfs")

PROMPT_DELAY: Final = 0.1
"""Seconds within which those file systems show that a file was deleted."""

COMMIT_DELAY: Final = 35.0
"""The delay for all other file systems. By default, btrfs begins a commit every 30 s."""


class DiskGauge:
    def __init__(self, directory: Callable[[], Path | None]) -> None:
        """`directory` returns a directory on the file system, or None while none is mounted."""
        self._directory = directory
        self._shown: DiskSpace | None = None
        self._unshown: list[tuple[float, int]] = []
        """The deadline and the size of each deletion that the file system does not report yet."""

    def measure(self) -> DiskSpace | None:
        directory = self._directory()
        before, self._shown = self._shown, None if directory is None else _measure(directory)
        if self._shown is None or before is None:
            return self._shown
        risen, unshown = max(0, self._shown.free - before.free), []
        for shown_at, size in self._unshown:
            if size > risen and trio.current_time() < shown_at:
                unshown.append((shown_at, size - risen))
            risen = max(0, risen - size)
        self._unshown = unshown
        return replace(self._shown, free=self._shown.free + sum(size for _, size in unshown))

    def count_freed(self, size: int, *, before: DiskSpace | None) -> None:
        """Record a deletion that has just ended. `before` is the measurement from before the deletion."""
        if size and before is not None and (after := self.measure()) is not None:
            delay = PROMPT_DELAY if file_system_type(after.device) in PROMPT_FILE_SYSTEMS else COMMIT_DELAY
            self._unshown.append((trio.current_time() + delay, size - max(0, after.free - before.free)))


def _measure(directory: Path) -> DiskSpace | None:
    try:
        # containerd 2 creates the content directory on its first pull.
        path = directory if exists(directory) else directory.parent
        stats, device = os.statvfs(path), path.stat().st_dev
    except OSError:
        return None
    return DiskSpace(
        total=stats.f_blocks * stats.f_frsize,
        free=stats.f_bavail * stats.f_frsize,
        inodes=stats.f_files,
        free_inodes=stats.f_ffree,
        device=device,
    )


@cache
def file_system_type(device: int) -> str:
    """Return a device's file system type from mountinfo. It is empty for btrfs, whose numbers differ."""
    number = f"{os.major(device)}:{os.minor(device)}"
    with suppress(OSError):
        for line in Path("/proc/self/mountinfo").read_text(errors="replace").split("\n"):
            if line.split(" ")[2:3] == [number]:
                return line.partition(" - ")[2].partition(" ")[0]
    return ""
