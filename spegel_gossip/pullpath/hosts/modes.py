"""The permissions of a hosts.toml while the mirror's key is in it.

Whoever may write the file decides where containerd sends pull secrets, so the key gives those users nothing
new. All others lose read access. A comment in the entry records the file's own mode, so that any later mirror
can restore it.
"""

from __future__ import annotations

import os
import re
from typing import Final

from spegel_gossip.pullpath.hosts.entry import KEY_BEGINS
from spegel_gossip.util.permissions import Capability, has_capability

FILE_MODE: Final = 0o644
PRIVATE_FILE_MODE: Final = 0o600

MODE_COMMENT: Final = "# spegel-gossip: the file had the mode"
_NOTED_MODE: Final = re.compile(rf"{MODE_COMMENT} ([0-7]{{1,4}})\b".encode())


def restricted(mode: int) -> int:
    """Return `mode` without read access for a group, or for other users, that may not write."""
    return mode & ~(0o044 & ~(mode << 1))


def mode_for(content: bytes, own_mode: int) -> int:
    return restricted(own_mode) if KEY_BEGINS.encode() in content else own_mode


def own_mode(content: bytes, current: int) -> int:
    """Return the mode that a file would have without the mirror. A later `chmod` overrides the comment."""
    noted = int(found[1], 8) if (found := _NOTED_MODE.search(content)) else current
    return noted if restricted(noted) == current else current


def can_hide_key(status: os.stat_result) -> bool:
    """Return whether this process can write a key into a file, so that no mere reader of it gets the key.

    That takes a new file with the same owner, because a reader may have the old one open.
    """
    if restricted(status.st_mode) == status.st_mode:
        return True
    if status.st_uid != os.geteuid():
        return has_capability(Capability.CHOWN) and has_capability(Capability.DAC_OVERRIDE)
    return status.st_gid in {os.getegid(), *os.getgroups()} or has_capability(Capability.CHOWN)
