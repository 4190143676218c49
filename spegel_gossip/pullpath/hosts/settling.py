"""Leaves a registry's folder alone while another program may be at work on it.

A provisioning script often creates a folder, and later writes its hosts.toml only if there is none. If the
mirror came between the two steps, the script's settings would be lost, and pulls could fail for good. Waiting
costs only that pulls from this registry bypass the mirror for a while.
"""

import fcntl
import os
import signal
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from spegel_gossip.pullpath.hosts.disk import HOSTS_FILE
from spegel_gossip.pullpath.hosts.plan import Folder

NEW_FOLDER_GRACE: Final = 60.0
"""Seconds for which a folder must be unchanged before the mirror writes its missing or unfinished hosts.toml.

In a playbook for many hosts, that much time can pass between two tasks.
"""

REMOVAL_GRACE: Final = 5.0
"""Seconds for which a directory must be unchanged before the mirror replaces what was removed from it."""


@dataclass(slots=True, kw_only=True)
class Settling:
    """Judges the folders for one pass over the hosts.toml files. All methods block."""

    is_first: bool
    """Whether the mirror has just started or resumed.

    The node's first pulls are then about to begin. So the mirror creates its own folders at once, and takes a
    folder with certificates for complete.
    """

    waiting: dict[Path, float] = field(default_factory=dict)
    """The folders that were left alone, each with the seconds that remain."""

    def is_busy(self, path: Path, folder: Folder | None) -> bool:
        file = path / HOSTS_FILE
        if folder is None:
            remaining = 0.0 if self.is_first else remaining_grace(REMOVAL_GRACE, path.parent)
        elif _is_open_for_writing(file) or not (folder.content or (self.is_first and folder.certificates)):
            remaining = remaining_grace(NEW_FOLDER_GRACE, path, file)
        else:
            remaining = 0.0
        if remaining:
            self.waiting[path] = remaining
        return bool(remaining)


def remaining_grace(grace: float, *paths: Path) -> float:
    """Return the seconds until all `paths` have been unchanged for `grace` seconds."""
    remaining = 0.0
    for path in paths:
        with suppress(OSError):
            # A time far in the future, as after a step of the clock, must not hold up the mirror.
            age = abs(time.time() - path.stat().st_mtime)
            remaining = max(remaining, grace - age)
    return remaining


def _is_open_for_writing(file: Path) -> bool:
    """Return whether a process has the file open for writing. Replacing the file would lose its next write.

    The kernel refuses a read lease on such a file (fcntl(2)).
    """
    try:
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        # A writer that opens the file during the lease sends a signal. Unlike SIGIO, this one is ignored.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as exc:
        return isinstance(exc, BlockingIOError)
    finally:
        os.close(descriptor)
    return False
