"""Notices that the node has replaced a directory or socket that the pod mounts.

A mount stays with the directory that it was made from, even when that is deleted or moved. A container
without capabilities cannot mount again, but the runtime does so whenever it starts the container. So the
mirror exits, and the kubelet restarts it.

Mounted files are left out, because some nodes replace resolv.conf with each DHCP lease.
"""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.pullpath.hosts.settling import NEW_FOLDER_GRACE, REMOVAL_GRACE
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.node_files import NODE_ROOT
from spegel_gossip.util.paths import is_dir, is_socket
from spegel_gossip.util.resources import run_in_thread
from spegel_gossip.util.wakeups import sleep_until_beat

CHECK_INTERVAL: Final = 2.0

_DELETED: Final = b"//deleted"
"""What the kernel appends to the source of a mount when that is deleted."""

_ESCAPE: Final = re.compile(rb"\\([0-7]{3})")

_KERNEL_DIRECTORIES: Final = ("/proc", "/sys", "/dev")

_MISLED: Final = (Check.CONTAINERD, Check.HOSTS_READ, Check.HOSTS_WRITTEN, Check.STATE_DIR)


@dataclass(frozen=True, slots=True)
class _Mount:
    source: bytes
    """The mounted directory's current path within its file system. It changes with a move or a deletion."""

    is_in_parent: bool | None = None
    """Whether the mount of its parent shows the same directory, or None if the parent is not mounted.

    The chart mounts the parent of the hosts directory, which may be a symlink that gets a new target.
    """


@dataclass(frozen=True, slots=True)
class _Replacement:
    grace: float = REMOVAL_GRACE
    modified_at: float = 0.0


class MountWatch:
    def __init__(self) -> None:
        self._first: dict[Path, _Mount] = {}
        self._replaced: dict[Path, _Replacement] = {}
        self._thread = trio.CapacityLimiter(1)

    async def wait_replaced(self) -> str:
        """Wait until a mount is out of date and its replacement has settled, and return the reason."""
        seen: dict[Path, _Replacement] = {}
        changed_at = trio.current_time()
        while True:
            await self.refresh()
            if self._replaced != seen:
                seen, changed_at = self._replaced, trio.current_time()
            if seen and trio.current_time() >= changed_at + max(one.grace for one in seen.values()):
                return self._describe()
            await sleep_until_beat(CHECK_INTERVAL)

    async def refresh(self) -> None:
        self._replaced = await run_in_thread(self._find, limiter=self._thread, abandon_on_cancel=True)

    def findings(self) -> Iterator[Finding]:
        if self._replaced:
            warning = Check.NODE.warn(
                f"{self._describe()}, and the pod still sees the old version",
                "wait: the mirror restarts within about a minute, and mounts the new version",
                cause="a mounted directory was replaced",
            )
            yield replace(warning, hides=_MISLED)

    def _describe(self) -> str:
        paths = dict.fromkeys(str(path).removeprefix(str(NODE_ROOT)) for path in self._replaced)
        return f"the node has removed or replaced {format_names([*paths])}"

    def _find(self) -> dict[Path, _Replacement]:
        """Return the mounts that are out of date. This call blocks."""
        mounts = _read_mounts()
        # A directory may have been deleted while this process started.
        self._first = self._first or {
            point: replace(mount, source=mount.source.removesuffix(_DELETED))
            for point, mount in mounts.items()
            if not any(map(point.is_relative_to, _KERNEL_DIRECTORIES))
        }
        stale = [
            point
            for point, first in self._first.items()
            if mounts.get(point, first) != first and (is_dir(point) or is_socket(point))
        ]
        return {
            point: _Replacement()
            if mounts[point].is_in_parent is None or _in_parent(point).parent in stale
            else _read_replacement(_in_parent(point))
            for point in stale
        }


def _read_replacement(path: Path) -> _Replacement:
    try:
        return _Replacement(modified_at=path.lstat().st_mtime)
    except OSError:
        # The restart would create the directory, and `cp -r` would then copy into it.
        return _Replacement(grace=NEW_FOLDER_GRACE)


def _read_mounts() -> dict[Path, _Mount]:
    """Return this process's mounts by mount point."""
    return {
        point: _Mount(source, _is_in_parent(point) if has_parent else None)
        for point, source, has_parent in _parse_mounts(Path("/proc/self/mountinfo").read_bytes())
    }


@lru_cache(maxsize=1)
def _parse_mounts(table: bytes) -> list[tuple[Path, bytes, bool]]:
    """Return each mount's point and source, and whether its parent is mounted (proc_pid_mountinfo(5))."""
    lines = (line.split() for line in table.splitlines())
    sources = {
        Path(os.fsdecode(_ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), point))): source
        for _, _, _, source, point, *_ in lines
    }
    return [(point, source, _in_parent(point).parent in sources) for point, source in sources.items()]


def _in_parent(point: Path) -> Path:
    return NODE_ROOT / point.relative_to("/")


def _is_in_parent(point: Path) -> bool:
    try:
        return point.samefile(_in_parent(point))
    except OSError:
        return False
