"""Tests of a path that tell "missing" from "cannot be checked". All functions block.

Each raises `OSError` if the answer is unknown, as after a denied permission or a disk error. `os.path`
and `pathlib` return False then, which invites the caller to create a new file.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_MISSING_ERRNOS: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


def exists(path: Path) -> bool:
    return _file_type(path) is not None


def is_dir(path: Path) -> bool:
    return _file_type(path) == stat.S_IFDIR


def is_file(path: Path) -> bool:
    return _file_type(path) == stat.S_IFREG


def is_socket(path: Path) -> bool:
    return _file_type(path) == stat.S_IFSOCK


def is_symlink(path: Path) -> bool:
    return _file_type(path, follow_symlinks=False) == stat.S_IFLNK


def _file_type(path: Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return stat.S_IFMT(path.stat(follow_symlinks=follow_symlinks).st_mode)
    except ValueError:
        return None  # no file can have this name, for example because it contains NUL
    except OSError as exc:
        if exc.errno in _MISSING_ERRNOS:
            return None
        raise
