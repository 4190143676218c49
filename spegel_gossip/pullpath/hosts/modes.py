"""The permissions of a hosts.toml while the mirror's key is in it.

Whoever may write the file decides where containerd sends pull secrets, so the key gives those users nothing
new. All others lose read access. A note in the entry records the file's own mode, so that any later mirror
can restore it.
"""

import os
import re
from typing import Final

from spegel_gossip.pullpath.hosts.entry import KEY_BEGINS, MODE_KEY
from spegel_gossip.util.permissions import Capability, has_capability

FILE_MODE: Final = 0o644
PRIVATE_FILE_MODE: Final = 0o600

_WITH_LOGIN: Final = " with a login"
_NOTE: Final = re.compile(rf"""{MODE_KEY} *= *["']([0-7]{{1,4}})({_WITH_LOGIN})?["']""".encode())
_LOGIN: Final = re.compile(rb"""(?i)authorization|api[-_]?key|token|password|secret|://[^/\s"']+@""")


def restricted(mode: int) -> int:
    """Return `mode` without read access for a group, or for other users, that may not write."""
    return mode & ~(0o044 & ~(mode << 1))


def mode_for(content: bytes, own_mode: int) -> int:
    return restricted(own_mode) if KEY_BEGINS.encode() in content else own_mode


def mode_note(content: bytes, own_mode: int) -> str:
    return f"{own_mode:o}{_WITH_LOGIN if _has_login(content) else ''}"


def own_mode(content: bytes, current: int) -> int:
    """Return the mode that a file would have without the mirror. A later `chmod` overrides the note.

    `chmod 600` leaves no trace. So a file that has got a login in the meantime stays as it is.
    """
    if (note := _NOTE.search(content)) is None or (_has_login(content) and not note[2]):
        return current
    noted = int(note[1], 8)
    return noted if restricted(noted) == current else current


def _has_login(content: bytes) -> bool:
    return _LOGIN.search(content) is not None


def can_hide_key(status: os.stat_result) -> bool:
    """Return whether this process can write a key into a file, so that no mere reader of it gets the key.

    That takes a new file with the same owner, because a reader may have the old one open.
    """
    if restricted(status.st_mode) == status.st_mode:
        return True
    if status.st_uid != os.geteuid():
        return has_capability(Capability.CHOWN) and has_capability(Capability.DAC_OVERRIDE)
    return status.st_gid in {os.getegid(), *os.getgroups()} or has_capability(Capability.CHOWN)
