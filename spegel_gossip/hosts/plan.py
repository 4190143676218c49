"""Plans changes under containerd's `config_path`, without any I/O.

A folder named after a registry overrides `_default`. To mirror all registries, the mirror must therefore
be listed in every folder.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

from spegel_gossip.hosts.document import (
    CreatedFor,
    UneditableFileError,
    WantedMirror,
    add_mirror,
    is_all_ours,
    is_spegels,
    names_mirror,
    remove_mirror,
)
from spegel_gossip.hosts.values import RegistryUrl
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import normalize_registry

DEFAULT_FOLDER: Final = "_default"

SPEGELS_BACKUP: Final = "_backup"
"""Spegel's backup of the original files. containerd ignores it."""

MAX_FILE_BYTES: Final = 256 * 1024
"""The mirror is not added to a larger file. A file that already has our block is still maintained."""

TOO_LARGE: Final = f"its hosts.toml is longer than {MAX_FILE_BYTES // 1024} KiB: shorten it"

_PORTABLE: Final = re.compile(r"(?P<host>.+)_(?P<port>[0-9]{1,5})_")


@dataclass(frozen=True, slots=True)
class Folder:
    """The observed state of one folder."""

    content: bytes | None = None
    """Its `hosts.toml`, if it has one that can be changed."""

    certificates: Mapping[str, object] = field(default_factory=dict)
    """`ca` and `client` for the folder's certificates, which containerd uses if there is no file."""

    obstacle: str = ""
    """Why its `hosts.toml` cannot be written; empty if it can."""


@dataclass(frozen=True, slots=True)
class WriteFile:
    """Put `content` into the folder's `hosts.toml`."""

    folder: Path
    content: bytes
    was: bytes | None
    """The content at planning time; None if the file did not exist."""


@dataclass(frozen=True, slots=True)
class RemoveFile:
    """Delete the folder's `hosts.toml`."""

    folder: Path
    was: bytes
    with_folder: bool
    """Also delete the folder if it is then empty, because we created it."""


Step = WriteFile | RemoveFile


class HostsState(StrEnum):
    """How a folder compares with the desired state."""

    CURRENT = "current"
    OUTDATED = "outdated"
    MISSING = "missing"
    FOREIGN = "foreign"


@dataclass(frozen=True, slots=True)
class HostsEntry:
    """One row of `hosts show`."""

    folder: str
    state: HostsState
    is_wanted: bool
    """Whether our mirror should be in it."""

    note: str
    directory: str
    """The entry of `config_path` that contains the folder."""


def wanted_in(
    mirror: str, registries: Sequence[RegistryUrl], directories: Sequence[Path], seen: Mapping[Path, Folder]
) -> dict[Path, WantedMirror]:
    """Return the folders that should list the mirror.

    containerd uses the first directory that has a folder for the registry, or a `_default`. The mirror
    goes into that folder. If there is none, a new folder is placed where it overrides no other.

    Args:
        mirror: our URL
        registries: the registries to mirror; empty for all
        directories: of `config_path`, in its order
        seen: the folders in them
    """
    existing = [path for path, folder in seen.items() if is_preexisting(folder)]
    if not registries:
        return dict.fromkeys(_deciding_folders(directories, existing), WantedMirror(mirror=mirror))
    deciding = {deciding_folder(registry.host, directories, existing): registry for registry in registries}
    return {
        folder: WantedMirror(mirror=mirror, registry=None if folder.name == DEFAULT_FOLDER else registry)
        for folder, registry in deciding.items()
    }


def is_preexisting(folder: Folder) -> bool:
    """Return whether a folder has any content or origin other than ours."""
    return bool(folder.certificates) or folder.content is None or not is_all_ours(folder.content)


def _deciding_folders(directories: Sequence[Path], existing: Sequence[Path]) -> list[Path]:
    """Return the `_default` folder, which may not exist yet, and the effective per-registry folders."""
    named = [path for path in existing if is_registry_folder(path.name)]
    for_all = [directory for directory in directories if directory / DEFAULT_FOLDER in existing]
    with_named = [directory for directory in directories if any(path.parent == directory for path in named)]
    # containerd never reads the directories after the first `_default`.
    last = for_all[0] if for_all else [directories[0], *with_named][-1]
    deciding, decided = [last / DEFAULT_FOLDER], set[str]()
    for directory in directories[: directories.index(last) + 1]:
        here = [path for path in named if path.parent == directory]
        deciding += [path for path in here if _registry_of(path.name) not in decided]
        decided.update(_registry_of(path.name) for path in here)
    return deciding


def deciding_folder(registry: str, directories: Sequence[Path], existing: Container[Path]) -> Path:
    """Return the folder that containerd uses for a registry, or the one to create.

    It tries `host_port_` before `host:port`, which not every file system allows.
    """
    host, colon, port = registry.rpartition(":")
    names = [*([f"{host}_{port}_"] if colon else []), registry, DEFAULT_FOLDER]
    folders = [directory / name for directory in directories for name in names]
    return next((folder for folder in folders if folder in existing), directories[0] / registry)


def _registry_of(folder: str) -> str:
    portable = _PORTABLE.fullmatch(folder)
    return folder if portable is None else f"{portable['host']}:{portable['port']}"


def is_registry_folder(name: str) -> bool:
    """Return whether containerd may look for a registry in a folder of this name."""
    try:
        normalize_registry(_registry_of(name))
    except InvalidReferenceError:
        return False
    return True


def plan_write(mirror: str, wanted: Mapping[Path, WantedMirror], seen: Mapping[Path, Folder]) -> list[Step]:
    """Return the steps to the desired state, additions first. Files that cannot be edited are skipped."""
    steps: list[Step] = []
    for path, desired in wanted.items():
        folder = seen.get(path)
        was = None if folder is None else folder.content
        content, _ = _desired_content(desired, folder)
        if content is not None and content != was:
            steps.append(WriteFile(path, content, was))
    unwanted = {path: folder for path, folder in seen.items() if path not in wanted}
    return steps + plan_remove(mirror, unwanted)


def plan_remove(mirror: str, seen: Mapping[Path, Folder]) -> list[Step]:
    """Return the steps that remove all our blocks."""
    steps: list[Step] = []
    for path, folder in seen.items():
        if folder.content is None:
            continue
        try:
            rest, made = remove_mirror(folder.content, mirror)
        except UneditableFileError:
            continue
        if made in {CreatedFor.FILE, CreatedFor.FOLDER} and not rest.strip():
            steps.append(RemoveFile(path, folder.content, with_folder=made is CreatedFor.FOLDER))
        elif rest != folder.content:
            steps.append(WriteFile(path, rest, folder.content))
    return steps


def stuck_in(mirror: str, seen: Mapping[Path, Folder]) -> dict[Path, str]:
    """Return the folders from which the mirror cannot be removed, each with the reason."""
    stuck: dict[Path, str] = {}
    for path, folder in seen.items():
        if folder.obstacle == TOO_LARGE:
            stuck[path] = "it is too large to check: remove the spegel-gossip block by hand"
        elif folder.content is not None and mirror.encode() in folder.content:
            try:
                remove_mirror(folder.content, mirror)
            except UneditableFileError as exc:
                stuck[path] = str(exc)
    return stuck


def describe(
    mirror: str, wanted: Mapping[Path, WantedMirror], seen: Mapping[Path, Folder]
) -> list[HostsEntry]:
    """Return the state of every folder, the mirrored ones first."""
    told = {path: (True, *_describe_wanted(desired, seen.get(path))) for path, desired in wanted.items()}
    for path, folder in seen.items():
        if path in wanted:
            continue
        if plan_remove(mirror, {path: folder}):
            told[path] = False, HostsState.OUTDATED, "no longer mirrored: `hosts write` removes the mirror"
        else:
            told[path] = False, HostsState.FOREIGN, _foreign_note(path.name)
    return [
        HostsEntry(path.name, state, is_wanted, note, str(path.parent))
        for path, (is_wanted, state, note) in told.items()
    ]


def _desired_content(desired: WantedMirror, folder: Folder | None) -> tuple[bytes | None, str]:
    """Return the desired content, or None and the reason why the file cannot be edited."""
    if folder is None:
        return add_mirror(None, desired, {}, is_new_folder=True), ""
    if folder.obstacle:
        return None, folder.obstacle
    content = folder.content or b""
    try:
        if len(content) > MAX_FILE_BYTES and remove_mirror(content, desired.mirror)[1] is None:
            return None, TOO_LARGE
        return add_mirror(folder.content, desired, folder.certificates, is_new_folder=False), ""
    except UneditableFileError as exc:
        return None, str(exc)


def _describe_wanted(desired: WantedMirror, folder: Folder | None) -> tuple[HostsState, str]:
    content, reason = _desired_content(desired, folder)
    if content is None:
        return HostsState.FOREIGN, f"skipped, so containerd bypasses the mirror: {reason}"
    if folder is None or folder.content is None:
        return HostsState.MISSING, "run `hosts write` to add the mirror"
    if folder.content != content:
        return HostsState.OUTDATED, "run `hosts write` to update it"
    return HostsState.CURRENT, _current_note(folder.content, desired.mirror)


def _current_note(content: bytes, mirror: str) -> str:
    if names_mirror(content, mirror):
        return "already lists the mirror; not modified"
    if is_spegels(content):
        return "Spegel's mirrors are listed after this one: uninstall Spegel"
    return ""


def _foreign_note(name: str) -> str:
    if name == SPEGELS_BACKUP:
        return (
            "Spegel's backup of the original files, restored by its uninstall; if Spegel is gone, remove "
            "the other folders and move these up by hand"
        )
    return "left unchanged because this registry is not mirrored"
