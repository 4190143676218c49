"""Limits the disk space that `--keep-layers` and `--min-copies` use in containerd's content store."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from spegel_gossip.oci.descriptor import Descriptor

EXPANSION: Final = 3
"""The assumed ratio of a compressed layer's unpacked size to its size. Manifests give only the latter."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskSpace:
    """A file system's size and available space in bytes, counted as the kubelet counts them."""

    total: int
    free: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FreeSpaceFloor:
    """Space that must stay free: a percentage of the file system, or a size in bytes."""

    percent: float = 0
    size: int = 0

    def headroom(self, disk: DiskSpace) -> int:
        """Return the free bytes above the required minimum. The result is negative below the minimum."""
        return disk.free - max(self.size, int(disk.total * self.percent / 100))

    def __str__(self) -> str:
        return f"{self.size}B" if self.size else f"{self.percent:g}%"


@dataclass(frozen=True, slots=True)
class SpaceLimits:
    """Disk limits for `--keep-layers` or `--min-copies`: a minimum of free space and an optional quota."""

    floor: FreeSpaceFloor
    budget: int | None = None

    def headroom(self, disk: DiskSpace | None, *, used: int, reserved: int = 0) -> int:
        """Return how many more bytes the mirror may store, or a negative number if a limit is exceeded.

        `used` is the number of bytes that the mirror already stores, and `reserved` the number that a pull is
        about to write. `disk` is None if the free space could not be measured; the result is then at most 0.
        """
        above_floor = 0 if disk is None else self.floor.headroom(disk) - reserved
        return above_floor if self.budget is None else min(above_floor, self.budget - used)


def unpacked_size(layer: Descriptor) -> int:
    """Estimate the bytes that a layer takes once it is unpacked."""
    return layer.size if layer.media_type.endswith(".tar") else EXPANSION * layer.size


def measure(content_dir: Path) -> DiskSpace | None:
    """Return the space on the content store's file system, or None if it cannot be measured."""
    try:
        # containerd 2 creates the directory on its first pull.
        usage = shutil.disk_usage(content_dir if content_dir.exists() else content_dir.parent)
    except OSError:
        return None
    return DiskSpace(total=usage.total, free=usage.free)
