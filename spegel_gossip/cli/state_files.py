"""Lists what any release has written to the state directory, and protects or deletes only that.

Other programs may use the directory too. No release writes a symlink, so none is followed or deleted.
"""

import errno
import json
import os
import re
import stat
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from spegel_gossip.diagnostics.admin.client import page_socket_path
from spegel_gossip.interfaces.facts import FactKind
from spegel_gossip.interfaces.pulling import TRUST_DIRECTORY
from spegel_gossip.util.durable import replace_file
from spegel_gossip.util.paths import is_dir

_TEMPORARY: Final = r"\.[0-9]+\.tmp"
_HEX: Final = r"(?:[0-9a-f]{64}){1,2}"
_BLOBS: Final = r"layout/blobs/sha(?:256|512)"
_INGEST: Final = rf"layout/ingest/sha(?:256|512)-{_HEX}"
_TRUST: Final = rf"{TRUST_DIRECTORY}/[0-9a-f]{{64}}"

_FILES: Final = re.compile(
    rf"""
      (?:declarations|doubted|facts|members|prefetch|private|rates|tags|traffic)\.json (?:{_TEMPORARY})?
    | layout/(?:oci-layout|index\.json) (?:{_TEMPORARY}|\.new)?
    | {_TRUST}/_default/hosts\.toml (?:{_TEMPORARY})?
    | {_BLOBS}/{_HEX}
    | {_INGEST}/(?:data|ref|total)
    """,
    re.VERBOSE,
)
"""A name stays here after the last release that writes it, because nodes keep the file."""

_LAYOUT_DIRECTORIES: Final = re.compile(rf"layout|layout/blobs|layout/ingest|{_BLOBS}|{_INGEST}")
_TRUST_DIRECTORIES: Final = re.compile(rf"{TRUST_DIRECTORY}|{_TRUST}|{_TRUST}/_default")
_LAYOUT_MARKER: Final = "layout/oci-layout"

_FACTS: Final = "facts.json"

_GROUP_AND_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO


def restrict_state_files(state_dir: Path, *, layout_root: Path | None = None) -> list[OSError]:
    """Take other users' access to the files that earlier releases wrote, and return what failed.

    What a killed mirror has left is deleted, because it may have secrets.
    The directory itself keeps its mode. `layout_root` is the layout that the mirror is about to use.
    """
    layout = state_dir / "layout"
    is_used = layout_root == layout
    if is_used:
        with suppress(OSError):  # The store reports a layout that it cannot create.
            layout.mkdir(stat.S_IRWXU)
    has_layout = is_used or os.path.lexists(state_dir / _LAYOUT_MARKER)
    failures: list[OSError] = []
    try:
        entries = list(state_dir.iterdir()) if is_dir(state_dir) else []
    except OSError as exc:
        return [exc]
    for entry in entries:
        try:
            if entry == layout and has_layout and _has_type(entry, stat.S_IFDIR):
                _restrict(entry)
            elif entry.name == TRUST_DIRECTORY:
                _remove_own(entry, state_dir)
            elif _FILES.fullmatch(entry.name) and _has_type(entry, stat.S_IFREG):
                if entry.suffix == ".tmp":
                    entry.unlink()  # A killed mirror has left it, and nothing in it would ever expire.
                else:
                    _restrict(entry)
        except FileNotFoundError:
            continue
        except OSError as exc:
            failures.append(exc)
    return failures


def _restrict(entry: Path) -> None:
    if (mode := stat.S_IMODE(entry.lstat().st_mode)) & _GROUP_AND_OTHERS:
        entry.chmod(mode & ~_GROUP_AND_OTHERS)


def remove_login_hashes(state_dir: Path) -> None:
    """Delete the grants of the policy `login` from a stopped mirror's facts, and keep all other facts."""
    file = state_dir / _FACTS
    if not os.path.lexists(file) or not _has_type(file, stat.S_IFREG):
        return
    if json.dumps(FactKind.GRANTED).encode() not in (content := file.read_bytes()):
        return
    try:
        tables = json.loads(content)
        for name in tables.keys() & {"facts", "copies"}:
            tables[name] = [row for row in tables[name] if row[0] != FactKind.GRANTED]
        replace_file(file, json.dumps(tables).encode())
    except OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        file.unlink()  # The file is damaged, or the disk has no room for a copy.


def remove_state_files(state_dir: Path, admin_socket: Path) -> None:
    """Delete the files of a stopped mirror. `state_dir` itself stays, because a pod mounts it."""
    if not is_dir(state_dir):
        return
    has_layout = os.path.lexists(state_dir / _LAYOUT_MARKER)
    sockets = {admin_socket, page_socket_path(admin_socket)}
    for entry in sorted(state_dir.iterdir()):
        _remove_own(entry, state_dir, has_layout=has_layout, sockets=sockets)


def _remove_own(
    entry: Path, state_dir: Path, *, has_layout: bool = False, sockets: Container[Path] = ()
) -> None:
    """Delete a file that a release has written, or those in a directory that a release has made."""
    name = entry.relative_to(state_dir).as_posix()
    is_ours = _TRUST_DIRECTORIES.fullmatch(name) or (has_layout and _LAYOUT_DIRECTORIES.fullmatch(name))
    if is_ours and _has_type(entry, stat.S_IFDIR):
        # The layout's marker sorts last, so an interrupted run can be repeated.
        for child in sorted(entry.iterdir()):
            _remove_own(child, state_dir, has_layout=has_layout, sockets=sockets)
        _remove_if_empty(entry)
    elif (_FILES.fullmatch(name) and _has_type(entry, stat.S_IFREG)) or (
        entry in sockets and _has_type(entry, stat.S_IFSOCK)
    ):
        entry.unlink()


def _has_type(entry: Path, file_type: int) -> bool:
    return stat.S_IFMT(entry.lstat().st_mode) == file_type


def _remove_if_empty(directory: Path) -> None:
    try:
        directory.rmdir()
    except OSError as exc:
        if exc.errno not in {errno.ENOTEMPTY, errno.EBUSY}:  # A mount point is busy.
            raise
