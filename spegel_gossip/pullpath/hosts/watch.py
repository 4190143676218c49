"""Notices changes in the directories that contain hosts.toml files."""

import errno
import math
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.pullpath.hosts.disk import is_scratch_name
from spegel_gossip.util.inotify import Inotify, Mask
from spegel_gossip.util.paths import exists, is_dir, is_symlink
from spegel_gossip.util.wakeups import next_beat

_FOLDER_EVENTS: Final = Mask.CREATE | Mask.MOVED_TO | Mask.DELETE | Mask.MOVED_FROM
_FILE_EVENTS: Final = _FOLDER_EVENTS | Mask.CLOSE_WRITE | Mask.ATTRIB

POLL_INTERVAL: Final = 1.0
"""Seconds between checks when inotify is unavailable."""


class Watch:
    """Watches directories with inotify, or else by polling."""

    def __init__(self) -> None:
        self._inotify: Inotify | None = None
        self._polled: Sequence[Path] = ()
        self._signature: object = None
        self.error = ""
        """The error that prevents the use of inotify, or an empty string while inotify works."""

    def renew(self, directories: Sequence[Path]) -> None:
        """Add inotify watches for these directories and their subdirectories. This call blocks."""
        self.error = ""
        for directory in directories:
            try:
                self._inotify = self._inotify or Inotify()
                self._watch(self._inotify, directory)
            except OSError as exc:
                # A missing or unreadable directory is reported when the files are written.
                if self._inotify is None or exc.errno in {errno.ENOSPC, errno.ENOMEM}:
                    self.error = exc.strerror or str(exc)
        self._polled = directories if self.error else ()
        self._signature = _signature(self._polled)

    def _watch(self, inotify: Inotify, directory: Path) -> None:
        if not exists(directory):
            inotify.watch(next(filter(exists, directory.parents)), _FOLDER_EVENTS)
        inotify.watch(directory, _FOLDER_EVENTS | Mask.MOVE_SELF)
        for folder in directory.iterdir():
            if is_dir(folder) and not is_symlink(folder):
                inotify.watch(folder, _FILE_EVENTS)

    async def wait(self, seconds: float) -> None:
        """Wait for a file change, for at most `seconds`."""
        with trio.move_on_after(seconds):
            while True:
                with trio.move_on_at(next_beat(POLL_INTERVAL) if self.error else math.inf):
                    if self._inotify is None:
                        await trio.sleep_forever()
                    await self._inotify.wait()
                    # The temporary file of a failed write must not start the next attempt.
                    if not all(is_scratch_name(event.name) for event in self._inotify.read()):
                        return
                if _signature(self._polled) != self._signature:
                    return

    def drain(self) -> None:
        while self._inotify is not None and any(True for _ in self._inotify.read()):
            pass

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()


def _signature(directories: Sequence[Path]) -> dict[str, object]:
    """Return a value that changes with the directories, their registry folders, and the files in those.

    It misses a rewrite that keeps a file's size and timestamp, which the keeper's periodic check then finds.
    """
    signature: dict[str, object] = {}
    for directory in directories:
        with suppress(OSError), os.scandir(directory) as folders:
            signature[str(directory)] = {folder.name: _file_signatures(folder.path) for folder in folders}
    return signature


def _file_signatures(folder: str) -> dict[str, object]:
    signatures: dict[str, object] = {}
    with suppress(OSError), os.scandir(folder) as files:
        for file in files:
            status = file.stat(follow_symlinks=False)
            signatures[file.name] = status.st_ino, status.st_size, status.st_ctime_ns
    return signatures
