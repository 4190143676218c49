"""Sizes on containerd's file systems, and the limits of what the mirror stores there.

The defaults suit a default kubelet, which rejects and evicts pods below 15 % free, and every five
minutes it removes unused images if less than 16 % is free. The mirror cannot read a kubelet's settings, so
the installer and the plugin compare them with the floor.
"""

from dataclasses import dataclass
from typing import Final

from spegel_gossip.oci.descriptor import Descriptor

EXPANSION: Final = 3
"""The assumed ratio of a compressed layer's unpacked size to its blob's size, which manifests give."""

DEFAULT_FLOOR_PERCENT: Final = 16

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
    """Whether the floor may drop to `rule.SOFT_FLOOR`. Only the default floor is soft."""

    def headroom(self, disk: DiskSpace) -> int:
        """Return the free bytes above the floor. The result is negative below it."""
        return disk.free - max(self.size, disk.share(self.percent))

    def inode_headroom(self, disk: DiskSpace) -> float:
        """Return the free inodes above the floor. With a floor in bytes, the default percentage applies."""
        percent = DEFAULT_FLOOR_PERCENT if self.size else self.percent
        return disk.free_inodes - disk.inodes * percent / 100 if disk.inodes else float("inf")

    def __str__(self) -> str:
        return f"{self.size}B" if self.size else f"{self.percent:g}%"


@dataclass(frozen=True, slots=True, kw_only=True)
class SpaceLimits:
    floor: FreeSpaceFloor
    layer_budget: int | None = None
    copy_budget: int = DEFAULT_SPARE_BUDGET


def unpacked_size(layer: Descriptor) -> int:
    """Estimate the bytes that a layer takes once it is unpacked."""
    return layer.size if layer.media_type.endswith(".tar") else EXPANSION * layer.size
