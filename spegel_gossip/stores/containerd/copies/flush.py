"""Makes an unfinished snapshot survive a power cut: writes its files' data, and then commits the metadata.

The commit depends on the file system:

    ext4, XFS  containerd adds an empty snapshot, and an `fsync` of the parent directory commits the journal.
    btrfs      One transaction is committed, after which an `fsync` of each file has nothing left to write.
    others     Each file gets an `fsync`, which may flush the device each time. So does unjournalled ext4.

If the snapshot may have data that the mirror cannot open, `syncfs` flushes the whole file system instead.
`syncfs` is the last choice, because a pull's own flushes would queue behind other programs' data.

Any failed write raises `ContentStoreError`, and the snapshot must then be discarded. Its files would read
correctly until they leave the page cache, and a second flush would succeed. A failed write can still go
unnoticed in these cases:

- Between two passes, the kernel writes a file and evicts its inode, or another program calls `fsync` on it.
- The mirror cannot open the file, and Linux is older than 5.8, whose `syncfs` reports no errors at all.
- The snapshots have a disk of their own that is not mounted, and another program calls `syncfs` there first.
- The write belongs to a concurrent pull, and the mirror's `syncfs` receives the error before containerd does.
  A second pull could take the error in the same way.
"""

import os
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.stores.containerd.copies import writeback
from spegel_gossip.stores.containerd.copies.snapshots import SnapshotService, Snapshotter, Usage
from spegel_gossip.stores.containerd.link import ContainerdLink
from spegel_gossip.util.resources import run_in_thread

WRITEBACK_INTERVAL: Final = 0.5
"""Seconds between the starts of two passes over an unfinished layer, for every thousand of its files."""

IDLE_UNWRITTEN_BYTES: Final = 8 << 20
"""How much unwritten data other programs may have before a flush of the whole file system is postponed."""


@contextmanager
def watching_for_errors(directory: Path | None) -> Iterator[int | None]:
    """Open a descriptor to which a file system reports each failed write, whoever else is notified."""
    if directory is None:
        yield None
        return
    try:
        descriptor = os.open(directory, os.O_RDONLY)
    except OSError as exc:
        raise ContentStoreError(f"cannot open {directory} ({exc.strerror}): check its mount") from exc
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@dataclass(eq=False, kw_only=True)
class SnapshotFlush:
    link: ContainerdLink
    service: SnapshotService
    snapshotter: Snapshotter
    lease: str
    key: str
    mounts: Sequence[bytes]

    file_system: int | None
    """The descriptor from `watching_for_errors`. It must be opened before the snapshot is created."""

    _written: writeback.TreePass = field(default_factory=writeback.TreePass, init=False)

    async def write_data(self, extracted: trio.Event) -> None:
        """Write the files while containerd extracts them, and return once all of them are written."""
        if (directory := self.snapshotter.directory_of(self.mounts)) is None:
            return
        is_last_pass = False
        began_at = trio.current_time()
        while not is_last_pass:
            with trio.move_on_at(began_at + WRITEBACK_INTERVAL * max(1, self._written.files / 1000)):
                await extracted.wait()
            began_at = trio.current_time()
            is_last_pass = extracted.is_set()
            self._written = await _on_disk(writeback.write_tree, directory)

    async def commit_metadata(self) -> bool:
        """Finish the flush after `write_data`. Return False if `flush_file_system` is needed instead."""
        directory = self.snapshotter.directory_of(self.mounts)
        if directory is None or not await self._is_all_data_written(directory):
            return False
        if not await _on_disk(writeback.has_journal, directory):
            return (await _on_disk(writeback.flush_tree, directory)).is_complete
        # `fsync` commits the journal only up to a file's last change, and the mirror's mount is read-only.
        # So containerd changes the parent directory, by adding an empty snapshot that ends with the lease.
        await self.link.run(self.service.prepare, f"spegel-gossip-{uuid.uuid4()}", "", {}, self.lease)
        await _on_disk(writeback.flush_directory, directory.parent)
        return True

    async def _is_all_data_written(self, directory: Path) -> bool:
        """Return whether everything that `write_data` could not open is empty, as apt's `partial` is.

        containerd can read every directory. If it counts no more inodes than the mirror, none is hidden.
        """
        if self._written.is_complete:
            return True
        if self._written.has_missed_data:
            return False
        usage = await self.link.run(self.service.usage, self.key)
        visible = await _on_disk(writeback.count_inodes, self.snapshotter.files_in(directory))
        return usage is not None and usage.inodes == visible

    async def tolerated_bytes(self) -> int:
        """Return the amount of unwritten data on the node up to which `flush_file_system` need not wait.

        The amount is the snapshot's own unwritten data, plus a small allowance for other programs.
        """
        usage = await self.link.run(self.service.usage, self.key) or Usage()
        return IDLE_UNWRITTEN_BYTES + max(0, usage.size - self._written.size)

    async def flush_file_system(self) -> None:
        # containerd is the second choice, because it does not flush before 1.7.14, nor in a user namespace.
        if self.snapshotter.directory is None:
            await self.link.run(self.service.flush_file_system, self.mounts, self.lease)
        if self.file_system is not None:
            await _on_disk(writeback.flush_file_system, self.file_system)


async def _on_disk[T](function: Callable[..., T], target: Path | int) -> T:
    try:
        return await run_in_thread(function, target, abandon_on_cancel=True)
    except OSError as exc:
        raise ContentStoreError(
            f"a layer could not be written to disk ({exc.strerror}): check the kernel's log for disk errors"
        ) from exc
