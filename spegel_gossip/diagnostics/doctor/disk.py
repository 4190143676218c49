"""Checks the free space on containerd's disk, for the node and for `doctor IMAGE`."""

import shutil
from pathlib import Path

from spegel_gossip.stores.containerd.config import CONTENT_PLUGIN
from spegel_gossip.util.findings import Check, Finding

MIN_FREE_FOR_IMAGES = 100_000_000
"""containerd's disk is reported as full below this many free bytes. A single layer is often larger."""


def full_disk(root: Path, needed: int = MIN_FREE_FOR_IMAGES) -> Finding | None:
    """Return a failure if the content store under containerd's root has less than `needed` bytes free."""
    # A pod mounts only the content directory.
    path = root / CONTENT_PLUGIN
    try:
        usage = shutil.disk_usage(path)
    except OSError:
        return None
    if usage.free >= needed or not usage.total:
        return None
    return Check.CONTAINERD.fail(
        f"the disk that holds {path} has only {usage.free // 1_000_000} MB free, so pulls will fail",
        "free some space on that disk: `crictl rmi --prune` removes unused images",
        cause="containerd's disk is full",
    )
