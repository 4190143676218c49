"""Finds containerd's configuration file, and reads it with its imports. All functions block.

A file that containerd may have loaded, but that this process cannot read, is reported and never left out in
silence.
"""

import errno
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from spegel_gossip.pullpath.containerd_config.process import listening_process
from spegel_gossip.util.node_files import NODE_ROOT, OWN_ROOT, is_in_pod, locate
from spegel_gossip.util.paths import exists, is_dir, is_file, is_symlink
from spegel_gossip.util.textfiles import TextFileError, decode_text, lowercase_keys, parse_toml

DEFAULT_FILE: Final = Path("/etc/containerd/config.toml")

DEFAULT_IMPORT: Final = "/etc/containerd/conf.d/*.toml"
"""What containerd 2.3.9, 2.4.4 and later load if the main file is missing, or has no `imports`."""

K0S_DROP_INS: Final = "containerd.d"
"""k0s keeps its hosts directory and the operator's settings there, beside the main file."""

MAX_FILES: Final = 64
"""The maximum number of files to read, including imports. At the limit, the other files are unseen."""

MAX_IMPORT_LENGTH: Final = 512
"""The maximum length of an import's path. Matching a longer pattern can take seconds or exhaust the stack."""

MAX_FILE_BYTES: Final = 1024 * 1024
"""At the limit, a file is unseen."""

_MAX_SYMLINKS: Final = 40
"""At the limit, which is the kernel's, a file is unseen."""

_TALOS_FILE: Final = "cri.toml"
"""Has all of CRI's settings on Talos. It is the import of a main file that the pod cannot see."""

_NAMES: Final = ("config.toml", "containerd.toml", _TALOS_FILE)
"""The names of containerd's configuration file on a standard install, on MicroK8s or k0s, and on Talos."""

_CONFIG_FLAG: Final = re.compile(r"\0--?c(?:onfig)?[=\0]([^\0]+)")

type ConfigFiles = Sequence[tuple[Path, Mapping[str, Any]]]
"""The path and parsed content of containerd's configuration file and its imports, in load order."""


@dataclass(frozen=True, slots=True)
class Unseen:
    """Why the mirror knows none or only some of containerd's configuration files."""

    reason: str
    is_denied: bool = False
    """Whether that is for lack of a permission."""

    @classmethod
    def of(cls, error: OSError | TextFileError) -> Unseen:
        if isinstance(error, TextFileError):
            # The file was edited after containerd had loaded it.
            return cls("a file is not valid TOML, or has an invalid import")
        reason = f"{error.filename}: {error.strerror}".removeprefix(str(NODE_ROOT))
        return cls(reason, is_denied=isinstance(error, PermissionError))


@dataclass(frozen=True, slots=True)
class ReadFiles:
    files: ConfigFiles = field(repr=False)
    unseen: Unseen | None
    """Set if `files` may lack an import."""


def find_file(address: Path, hosts_dirs: Sequence[Path]) -> tuple[Path, Path] | None:
    """Locate containerd's configuration file, or return None if it cannot be found.

    Returns the file's path on the node, and the directory under which this process sees the node's file
    system.

    The path is normally read from containerd's command line. That fails on k3s, which erases the command
    line, and in a pod, which cannot see the process. The parents of `hosts_dirs` are then searched instead.
    """
    roots = [NODE_ROOT, Path("/")]
    # If the node's /etc/containerd is mounted but has no file, containerd runs on its defaults.
    default = (DEFAULT_FILE, NODE_ROOT) if is_in_pod() and locate(DEFAULT_FILE) else None
    with suppress(OSError):  # the process belongs to another user
        if (process := listening_process(address)) is not None:
            # Without capabilities, as under systemd, only the command line is readable.
            own = NODE_ROOT if is_in_pod() else OWN_ROOT
            root = process / "root" if os.access(process / "root", os.X_OK) else own
            roots = [root]
            arguments = (process / "cmdline").read_bytes().decode(errors="replace")
            if named := _CONFIG_FLAG.search(arguments):
                file = Path(named[1])
                return file if file.is_absolute() else (process / "cwd").readlink() / file, root
            if not arguments.endswith("\0\0") and root != NODE_ROOT:  # not blanked
                default = DEFAULT_FILE, root
    candidates = [file for directory in hosts_dirs for file in _files_beside(directory)]
    return next(
        ((path, root) for root in roots for path in candidates if is_file(under_root(path, root))), default
    )


def _files_beside(hosts_dir: Path) -> list[Path]:
    """Return where a platform with this hosts directory may have containerd's main file."""
    parent = hosts_dir.parent.parent if hosts_dir.parent.name == K0S_DROP_INS else hosts_dir.parent
    return [parent / name for name in _NAMES]


def read_files(file: Path, root: Path, version: str) -> ReadFiles:
    """Parse containerd's configuration file and its imports, in the order in which that version reads them.

    containerd also runs without the default file.

    Raises:
        OSError: the main file cannot be read.
        TextFileError: it is not valid TOML, or one of its imports is not a usable path.
    """
    found: dict[Path, Mapping[str, Any]] = {}
    if file != DEFAULT_FILE or exists(_mounted(file, root)):
        found[file] = parse_toml(text_of(file, root))
    has_default = _has_default_import(version) and file.name != _TALOS_FILE
    pending = _imports(file, found.get(file, {}), default=[DEFAULT_IMPORT] if has_default else [])
    problems: list[Unseen] = []

    @contextmanager
    def noting_problems() -> Iterator[None]:
        try:
            yield
        except (OSError, TextFileError) as exc:
            problems.append(Unseen.of(exc))

    while pending:
        with noting_problems():
            for path in _matching(pending.pop(0), root):
                if path in found:
                    continue
                if len(found) == MAX_FILES:
                    return ReadFiles([*found.items()], Unseen(f"it has over {MAX_FILES} files"))
                with noting_problems():
                    found[path] = parse_toml(text_of(path, root))
                    pending += _imports(path, found[path], default=[])
    return ReadFiles([*found.items()], next(iter(problems), None))


def _has_default_import(version: str) -> bool:
    """Containerd's API does not show its imports, so this depends on the patch release."""
    release = tuple(map(int, re.findall(r"\d{1,4}", version)[:3]))
    return release >= (2, 4, 4) or (2, 3, 9) <= release < (2, 4)


def _imports(file: Path, document: Mapping[str, Any], *, default: list[str]) -> list[Path]:
    imports = lowercase_keys(document).get("imports", default)
    paths = [file.parent / str(pattern) for pattern in imports] if isinstance(imports, list) else []
    if any("\0" in str(path) or len(str(path)) > MAX_IMPORT_LENGTH for path in paths):
        raise TextFileError(
            f"{file} imports a path with a NUL or over {MAX_IMPORT_LENGTH} characters", remedy="correct it"
        )
    return [*map(_cleaned, paths)]


def _cleaned(path: Path) -> Path:
    # Python takes two leading slashes for another root directory.
    return Path("/", os.path.normpath(path).lstrip("/"))


def _matching(pattern: Path, root: Path) -> list[Path]:
    """Expand a pattern as Go does. `Path.glob` would take a directory that it cannot list for empty."""
    if "*" not in str(pattern):
        return [pattern]
    top = next(parent for parent in pattern.parents if set(str(parent)).isdisjoint("*?["))
    paths = [top]
    for part in pattern.relative_to(top).parts:
        wanted = part.replace("[^", "[!")  # In Go's patterns, `^` negates a class.
        paths = [path / name for path in paths for name in _names_in(path, root) if fnmatchcase(name, wanted)]
    return paths


def _names_in(directory: Path, root: Path) -> list[str]:
    visible = _mounted(directory, root)
    return sorted(path.name for path in visible.iterdir()) if is_dir(visible) else []


def modified_at(file: Path, root: Path) -> float:
    return under_root(file, root).stat().st_mtime


def text_of(path: Path, root: Path) -> str:
    with _mounted(path, root).open("rb") as file:
        content = file.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), path)
    return decode_text(content)


def _mounted(path: Path, root: Path) -> Path:
    """Like `under_root`, but raise `OSError` if a pod cannot tell whether the path exists."""
    visible = under_root(path, root)
    if root == NODE_ROOT and locate(visible) is None:
        raise OSError(errno.ENXIO, "not mounted", visible)
    return visible


def under_root(path: Path, root: Path) -> Path:
    """Return where this process sees a path of the node. A symlink's target is a path of the node too."""
    for _ in range(_MAX_SYMLINKS):
        link = next((one for one in (*path.parents[::-1], path) if _is_link(one, root)), None)
        if link is None:
            return _prefixed(path, root)
        path = _cleaned(link.parent / _prefixed(link, root).readlink() / path.relative_to(link))
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)


def _is_link(path: Path, root: Path) -> bool:
    return path != path.parent and is_symlink(_prefixed(path, root))


def _prefixed(path: Path, root: Path) -> Path:
    """A pod mounts the socket's directory only at its own path, and k0s imports a file from there."""
    below = root / path.relative_to("/")
    return path if root == NODE_ROOT and locate(below) is None and locate(path) == path else below
