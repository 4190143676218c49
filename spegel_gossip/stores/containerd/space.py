"""Limits the bytes and inodes that kept layers, spares and warm images use on containerd's file systems.

By default, the kubelet checks the disk every 10 s, and rejects and evicts pods below 15 % free. Every five
minutes it removes unused images if 85 % are used. It rounds that figure up, so it starts below 16 % free.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from spegel_gossip.oci.descriptor import Descriptor

EXPANSION: Final = 3
"""The assumed ratio of a compressed layer's unpacked size to its size. Manifests give only the latter."""

DEFAULT_FLOOR_PERCENT: Final = 16

EARLY_COLLECTION_PERCENT: Final = 70
"""The disk usage from which unused images should go, if large pulls would otherwise cost layers in use."""

EARLY_COLLECTION_ADVICE: Final = (
    f"set the kubelet's imageGCHighThresholdPercent to {EARLY_COLLECTION_PERCENT} and "
    f"imageGCLowThresholdPercent to {EARLY_COLLECTION_PERCENT - 5}, or use a larger disk"
)

FAST_CHECK_INTERVAL: Final = 0.1
"""Seconds between checks of a disk that is close to its floor."""

DEFAULT_SPARE_BUDGET: Final = 50 << 30


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskSpace:
    """A file system's size and available space in bytes, counted as the kubelet counts them."""

    total: int
    free: int

    inodes: int = 0
    """The number of inodes, or 0 if the file system has no fixed number."""

    free_inodes: int = 0
    device: int = 0

    def share(self, percent: float) -> int:
        return int(self.total * percent / 100)


@dataclass(frozen=True, slots=True, kw_only=True)
class FreeSpaceFloor:
    """Space that must stay free: a percentage of the file system, or a size in bytes."""

    percent: float = 0
    size: int = 0

    is_soft: bool = False
    """Whether the mirror may go down to `COLLECTION_FLOOR` for the kubelet. Only the default is soft."""

    def headroom(self, disk: DiskSpace) -> int:
        """Return the free bytes above the required minimum. The result is negative below the minimum."""
        return disk.free - max(self.size, disk.share(self.percent))

    def has_inodes(self, disk: DiskSpace, reserved: int = 0) -> bool:
        """Return whether enough inodes stay free. A floor in bytes leaves them at the default percentage."""
        percent = DEFAULT_FLOOR_PERCENT if self.size else self.percent
        return not disk.inodes or disk.free_inodes - reserved >= disk.inodes * percent / 100

    def __str__(self) -> str:
        return f"{self.size}B" if self.size else f"{self.percent:g}%"


EVICTION_FLOOR: Final = FreeSpaceFloor(percent=15)

COLLECTION_FLOOR: Final = FreeSpaceFloor(percent=15.5)
"""Halfway between the points at which the kubelet removes unused images and evicts pods."""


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


def measure(directory: Path) -> DiskSpace | None:
    """Return the space on a directory's file system, or None if it cannot be measured."""
    try:
        # containerd 2 creates the content directory on its first pull.
        path = directory if directory.exists() else directory.parent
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
