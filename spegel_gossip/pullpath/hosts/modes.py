"""The permissions of a hosts.toml while the mirror's key is in it.

Whoever may write the file decides where containerd sends pull secrets, so the key gives the owner, and a
group that may write, nothing new. All others lose read access.

A note in the entry records the file's own mode, so that any later mirror can restore it. But `chmod 600`
leaves no trace on a file that already has that mode. So the note also has a fingerprint, and counts only
while the owner and the operator's text are what they were when the mirror restricted the file.

A fingerprint can outlive the text in a readable copy, where it would let anyone test guesses at a password.
So it covers the text only if every user could read that text. Otherwise it covers the text's length, and the
mirror gives the file a modification time that any later write destroys.
"""

import hashlib
import os
import re
import stat
from typing import Final

from spegel_gossip.pullpath.hosts.document import operators_text
from spegel_gossip.pullpath.hosts.entry import KEY_BEGINS, MODE_KEY
from spegel_gossip.util.permissions import Capability, has_capability

FILE_MODE: Final = 0o644
PRIVATE_FILE_MODE: Final = 0o600

_SECOND_NS: Final = 1_000_000_000
_STAMP_NS: Final = 21_500
"""The fraction of a second in the modification time of a file that only the mirror has written to."""

_FINGERPRINT_LENGTH: Final = 16

_NOTE: Final = re.compile(
    rf"""{MODE_KEY} *= *["'](?P<mode>[0-7]{{1,4}})["'](?: *#(?P<fingerprint>(?: [0-9a-f])+))?""".encode()
)

_URL: Final = r"""["'](?:[a-z]+://)?[\w.:-]*(?:/v2)?/?["']"""
_PLAIN_LINE: Final = re.compile(
    rf"""\s*(?: server\s*=\s*{_URL} | \[host(?:\.{_URL})?\]
    | (?:skip_verify|override_path)\s*=\s*(?:true|false) | (?:capabilities|ca|client)\s*=[^\#]* )?\s*""",
    re.VERBOSE,
)


def restricted(mode: int) -> int:
    """Return `mode` without read access for other users, and for a group that may not write."""
    return mode & ~(stat.S_IROTH if mode & stat.S_IWGRP else stat.S_IROTH | stat.S_IRGRP)


def is_restricted(mode: int) -> bool:
    return restricted(mode) == mode


def mode_for(content: bytes, own_mode: int) -> int:
    return restricted(own_mode) if KEY_BEGINS.encode() in content else own_mode


def mode_note(content: bytes = b"", status: os.stat_result | None = None) -> str:
    """Return the entry's line that records the mode of a file, or of a file that the mirror creates.

    A note that an edit has made void is kept, so that the edit does not make the mirror rewrite the file.
    """
    if status and (note := _note_in_force(content, status)) and note["fingerprint"]:
        mode, fingerprint = int(note["mode"], 8), note["fingerprint"].decode()
    else:
        mode = own_mode(content, status) if status else FILE_MODE
        fingerprint = "" if is_restricted(mode) else _fingerprint(content, status, mode)
    # The fingerprint is a comment, so that 0.20.0 can read the mode after a rollback.
    return f'{MODE_KEY} = "{mode:o}"' + (f" #{fingerprint}" if fingerprint else "")


def own_mode(content: bytes, status: os.stat_result) -> int:
    """Return the mode that a file gets when the key leaves it."""
    current = stat.S_IMODE(status.st_mode)
    if (note := _note_in_force(content, status)) is None:
        return current
    noted = int(note["mode"], 8)
    if note["fingerprint"] is None:
        return noted if _is_plain_earlier_file(content) else current
    is_stamped = status.st_mtime_ns % _SECOND_NS == _STAMP_NS
    is_same = note["fingerprint"].decode() == _fingerprint(content, status, noted)
    return noted if is_same and (noted & stat.S_IROTH or is_stamped) else current


def stamp(descriptor: int, own_mode: int) -> None:
    """Mark a file that has just been written and restricted, if its fingerprint will not show an edit."""
    status = os.fstat(descriptor)
    if not own_mode & stat.S_IROTH:
        second = status.st_mtime_ns // _SECOND_NS * _SECOND_NS
        os.utime(descriptor, ns=(status.st_atime_ns, second + _STAMP_NS))


def _note_in_force(content: bytes, status: os.stat_result) -> re.Match[bytes] | None:
    """A later `chmod` overrides the note."""
    note = _NOTE.search(content)
    return note if note and restricted(int(note["mode"], 8)) == stat.S_IMODE(status.st_mode) else None


def _is_plain_earlier_file(content: bytes) -> bool:
    """0.20.0 wrote one certificate and no fingerprint. Its note counts only if no line can hold a secret."""
    lines = operators_text(content).splitlines()
    return content.count(b"BEGIN CERTIFICATE") == 1 and all(map(_PLAIN_LINE.fullmatch, lines))


def _fingerprint(content: bytes, status: os.stat_result | None, mode: int) -> str:
    """Spaces separate the digits, so that a script's pattern for a word such as `ca` misses them."""
    text = operators_text(content)
    owner = (status.st_uid, status.st_gid) if status and text else None
    facts = repr((mode, owner, text if mode & stat.S_IROTH else len(text)))
    return "".join(f" {digit}" for digit in hashlib.sha256(facts.encode()).hexdigest()[:_FINGERPRINT_LENGTH])


def can_hide_key(status: os.stat_result) -> bool:
    """Return whether this process can write a key into a file, so that no mere reader of it gets the key.

    That takes a new file with the same owner, because a reader may have the old one open.
    """
    if is_restricted(status.st_mode):
        return True
    if status.st_uid != os.geteuid():
        return has_capability(Capability.CHOWN) and has_capability(Capability.DAC_OVERRIDE)
    return status.st_gid in {os.getegid(), *os.getgroups()} or has_capability(Capability.CHOWN)
