"""Finds the node's files from a pod, in which a missing file may merely be unmounted. All functions block."""

import os
from functools import cache
from pathlib import Path
from typing import Final

OWN_ROOT: Final = Path("/")

NODE_ROOT: Final = Path("/host")
"""The directory under which the chart mounts those of the node's files that the mirror only reads."""


def locate(path: Path) -> Path | None:
    """Return where this process sees a path of the node, existing or not, or None if it is not mounted."""
    if not is_in_pod():
        return path
    candidates = (path, NODE_ROOT / str(path).lstrip("/"))
    return next((one for one in candidates if not _mount_points().isdisjoint([one, *one.parents])), None)


def node_root(path: Path) -> Path:
    """Return the prefix through which this process sees the directory that contains a path of the node."""
    return NODE_ROOT if os.access(NODE_ROOT / path.parent.relative_to("/"), os.X_OK) else OWN_ROOT


def has_kubelet() -> bool:
    """Return whether pods run on this machine. Every distribution keeps their logs in the same place."""
    return is_in_pod() or os.path.lexists("/var/log/pods")


def is_in_pod() -> bool:
    return _has_node_files(_mount_points())


@cache
def _has_node_files(mount_points: frozenset[Path]) -> bool:
    return any(point.is_relative_to(NODE_ROOT) for point in mount_points)


@cache
def _mount_points() -> frozenset[Path]:
    try:
        lines = Path("/proc/self/mounts").read_bytes().splitlines()
    except OSError:
        return frozenset()
    return frozenset(Path(os.fsdecode(line.split()[1]).replace(r"\040", " ")) for line in lines) - {OWN_ROOT}
