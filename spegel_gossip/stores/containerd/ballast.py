"""Takes up free space for a few minutes, so that the kubelet removes unused images.

The kubelet collects images without harm only if its pass finds between 15 and 16 % free. Deleting one large
layer, or making room for one pull, skips that range, so the kubelet would wait until no kept layer is left.
The mirror never removes an image itself, because only the kubelet knows the operator's rules for that.

The ballast is a file without a name, whose blocks are allocated but not written. Releasing it needs no call
to containerd, and the kernel does so if the mirror dies. The watchdog does so if the mirror is stuck.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import structlog
import trio
from prometheus_client import Gauge

from spegel_gossip.stores.containerd.space import COLLECTION_FLOOR, FAST_CHECK_INTERVAL, DiskSpace
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

BALLAST_BYTES = Gauge(
    "spegel_gossip_ballast_bytes", "Free space that the mirror holds until the kubelet removes unused images."
)

TARGET_PERCENT: Final = 15.8
TOLERANCE_PERCENT: Final = 0.1
"""The ballast leaves the target free, within this tolerance."""

CALM_INTERVAL: Final = 1.0
"""Seconds in which the free space must fall by less than the tolerance before any of it is taken."""


class Ballast:
    def __init__(self, directories: Sequence[Path], measure: Callable[[], DiskSpace | None]) -> None:
        """The file goes into the first of the `directories` that is writable and on the measured disk."""
        self._directories = directories
        self._measure = measure
        self._file: int | None = None
        self._holding = trio.Lock()
        self._scope = trio.CancelScope()
        self._share: Callable[[int], None] | None = None

    @contextmanager
    def sharing_file(self, share: Callable[[int], None]) -> Iterator[None]:
        """Pass the descriptor of the present and of each future file to `share`, which may truncate it."""
        if self._file is not None:
            share(self._file)
        self._share = share
        try:
            yield
        finally:
            self._share = None

    def disk_without(self) -> DiskSpace | None:
        """Measure the disk, and count the ballast as free."""
        disk = self._measure()
        return None if disk is None else replace(disk, free=disk.free + self._size())

    async def hold(self, is_wanted: Callable[[], bool]) -> None:
        """Keep the disk at the target while `is_wanted`, until `drop`, or until another program writes fast.

        Raises:
            OSError: no directory is suitable, or the file system cannot allocate space.
        """
        async with self._holding:
            with trio.CancelScope() as self._scope:
                before = self._measure()
                await trio.sleep(CALM_INTERVAL)
                disk = self._measure()
                if before and disk and before.free - disk.free < disk.share(TOLERANCE_PERCENT):
                    await self._hold(disk.device, is_wanted)

    async def drop(self) -> None:
        """Return once the space is free again."""
        self._scope.cancel()
        async with self._holding:
            pass

    async def _hold(self, device: int, is_wanted: Callable[[], bool]) -> None:
        file = self._file = await run_in_thread(self._open, device)
        if self._share is not None:
            self._share(file)
        log.debug("holding free space until the kubelet removes unused images")
        try:
            while is_wanted() and (disk := self._measure()) and COLLECTION_FLOOR.headroom(disk) >= 0:
                size = max(0, self._size() + disk.free - disk.share(TARGET_PERCENT))
                if abs(size - self._size()) > disk.share(TOLERANCE_PERCENT):
                    await run_in_thread(_resize, file, size)
                    BALLAST_BYTES.set(size)
                await trio.sleep(FAST_CHECK_INTERVAL)
        finally:
            # Some file systems free a closed file's blocks only later.
            with trio.CancelScope(shield=True), suppress(OSError):
                await run_in_thread(os.ftruncate, file, 0)
            self._file = None
            os.close(file)
            BALLAST_BYTES.set(0)

    def _open(self, device: int) -> int:
        for directory in self._directories:
            with suppress(OSError):
                if directory.stat().st_dev == device:
                    return os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o600)
        raise OSError("--state-dir is not a writable directory on containerd's disk")

    def _size(self) -> int:
        return 0 if self._file is None else _allocated(self._file)


def _allocated(file: int) -> int:
    return os.fstat(file).st_blocks * 512


def _resize(file: int, size: int) -> None:
    length = os.fstat(file).st_size
    if size <= length:
        os.ftruncate(file, size)
        return
    os.posix_fallocate(file, length, size - length)
    if _allocated(file) < size:
        raise OSError("the file system does not allocate space in advance")
