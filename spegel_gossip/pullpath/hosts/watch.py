"""Notices changes in the directories that contain hosts.toml files."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.util.inotify import Inotify, Mask
from spegel_gossip.util.paths import exists, is_dir, is_symlink

_FOLDER_EVENTS: Final = Mask.CREATE | Mask.MOVED_TO | Mask.DELETE | Mask.MOVED_FROM
_FILE_EVENTS: Final = _FOLDER_EVENTS | Mask.CLOSE_WRITE

POLL_INTERVAL: Final = 1.0
"""Seconds between checks when inotify is unavailable."""


class Watch:
    """Watches directories with inotify, or else by polling."""

    def __init__(self) -> None:
        self._inotify: Inotify | None = None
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

    def _watch(self, inotify: Inotify, directory: Path) -> None:
        if not exists(directory):
            inotify.watch(next(filter(exists, directory.parents)), _FOLDER_EVENTS)
        inotify.watch(directory, _FOLDER_EVENTS | Mask.MOVE_SELF)
        for folder in directory.iterdir():
            if is_dir(folder) and not is_symlink(folder):
                inotify.watch(folder, _FILE_EVENTS)

    async def wait(self, seconds: float) -> None:
        """Wait for a file change, for at most `seconds`."""
        with trio.move_on_after(min(seconds, POLL_INTERVAL) if self.error else seconds):
            if self._inotify is None:
                await trio.sleep_forever()
            else:
                await self._inotify.wait()

    def drain(self) -> None:
        while self._inotify is not None and any(True for _ in self._inotify.read()):
            pass

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()
