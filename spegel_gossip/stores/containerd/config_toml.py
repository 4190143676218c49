"""Reads the registry settings from containerd's configuration, as each release interprets them.

containerd 2.x moved the settings to a new table. It migrates the old table if the file's `version` is
older than its own format. docs/installation.md summarises the rules.
"""

from __future__ import annotations

import os
import re
import socket
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from spegel_gossip.util.textfiles import decode_text, parse_toml

DEFAULT_FILE: Final = Path("/etc/containerd/config.toml")

NODE_ROOT: Final = Path("/host")
"""The directory in the pod under which the Helm chart mounts the node's containerd configuration."""

MAX_FILES: Final = 64
"""The maximum number of configuration files to read, including imports."""

MAX_FILE_BYTES: Final = 1024 * 1024

OLD_PLUGIN: Final = "io.containerd.grpc.v1.cri"
NEW_PLUGIN: Final = "io.containerd.cri.v1.images"
OLDEST_PLUGIN: Final = "cri"
"""The CRI plugin's name in version 1 files."""

Release = tuple[int, int]
_WITH_NEW_PLUGIN: Final = (2, 0)
WITH_TRANSFER: Final = (2, 1)
"""The first release that pulls with the transfer service, which treats `config_path` as one directory."""

_WITH_DEFAULT_PATH: Final = (2, 2)
_WITH_FORMAT_4: Final = (2, 3)
_DEFAULT_PATH: Final = "/etc/containerd/certs.d:/etc/docker/certs.d"
_DEFAULT_DOWNLOADS: Final = 3

_NAMES: Final = ("config.toml", "containerd.toml", "cri.toml")
"""Names of containerd's configuration file (default, MicroK8s, Talos), tried next to the hosts directory."""

_CREDENTIALS: Final = struct.Struct("3i")
_CONFIG_FLAG: Final = re.compile(r"\0--?c(?:onfig)?[=\0]([^\0]+)")
_RELEASE: Final = re.compile(r"v?(\d{1,4})\.(\d{1,4})")
_SNAP_REVISION: Final = re.compile(r"^(/var/snap/[^/]+)/x?\d+/")
_GENERATED_FROM: Final = re.compile(r"DO NOT EDIT\. Use ([\w.-]+) instead")
"""The notice in the file that k3s and RKE2 regenerate on each start."""

ConfigFiles = Sequence[tuple[Path, Mapping[str, Any]]]
"""The path and parsed content of containerd's configuration file and its imports, in load order."""


_Table = tuple[Path, str, dict[str, Any]]
"""File path, plugin name and the plugin's settings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistrySettings:
    """The containerd settings that determine whether it reads hosts.toml and whether it keeps layers."""

    config_path: str = ""
    conflicts: tuple[str, ...] = ()
    """Settings that conflict with `config_path`. If both are set, the CRI plugin fails to load."""

    reads_lists: bool = True
    """Whether `config_path` may be a list, which is true unless pulls use the transfer service."""

    discards_layers: bool = False

    is_linked: bool = False
    """Whether a symlink works around containerd 2.x reading a `config_path` list as a single path.

    The symlink is named after the whole list and points to the first directory. See `hosts.link`.
    """

    @property
    def link_target(self) -> Path | None:
        """The first directory of `config_path` if containerd misreads the list as one path, else None."""
        first, colon, _ = self.config_path.partition(":")
        return Path(first) if colon and not self.reads_lists else None

    @property
    def directories(self) -> list[Path]:
        """The directories in which containerd actually looks for hosts.toml files."""
        found = [stable_path(Path(part)) for part in self.config_path.split(":") if part]
        if self.link_target is not None:
            return found[:1] if self.is_linked else []
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class PluginTable:
    """The location of containerd's registry settings: a configuration file and a plugin's TOML table."""

    plugin: str
    file: str
    note: str = ""

    @property
    def registry(self) -> str:
        """The header of the table that holds `config_path`."""
        return f"plugins.{self._quoted}.registry"

    @property
    def images(self) -> str:
        """The header of the table that holds the pull settings."""
        return f"plugins.{self._quoted}" + ("" if self.plugin == NEW_PLUGIN else ".containerd")

    @property
    def _quoted(self) -> str:
        return self.plugin if self.plugin == OLDEST_PLUGIN else f'"{self.plugin}"'


def find_file(address: Path, hosts_dirs: Sequence[Path]) -> tuple[Path, Path] | None:
    """Locate containerd's configuration file, or return None if it cannot be found.

    Returns the file's path on the node, and the directory under which this process sees the node's file
    system. The path comes from containerd's command line. k3s blanks its arguments and a pod cannot see the
    process, so the fallback is the file next to the hosts directory.
    """
    roots = [NODE_ROOT, Path("/")]
    # If the node's /etc/containerd is mounted but has no file, containerd runs on its defaults.
    default = (DEFAULT_FILE, NODE_ROOT) if node_root(DEFAULT_FILE) == NODE_ROOT else None
    with suppress(OSError):  # the process belongs to another user
        if (process := _listening_process(address)) is not None:
            roots = [process / "root"]
            arguments = (process / "cmdline").read_bytes().decode(errors="replace")
            if named := _CONFIG_FLAG.search(arguments):
                # A relative path is resolved against containerd's working directory.
                return (process / "cwd").readlink() / named[1], process / "root"
            if not arguments.endswith("\0\0"):  # not blanked
                default = DEFAULT_FILE, process / "root"
    candidates = [directory.parent / name for directory in hosts_dirs for name in _NAMES]
    return next(
        ((path, root) for root in roots for path in candidates if _under_root(path, root).is_file()), default
    )


def node_root(path: Path) -> Path:
    """Return the directory under which this process sees `path`, a path on the Kubernetes node.

    The result is `/host` if the directory containing `path` is mounted under `/host`, and otherwise `/`.
    """
    return NODE_ROOT if os.access(_under_root(path.parent, NODE_ROOT), os.X_OK) else Path("/")


def with_link(registries: RegistrySettings) -> RegistrySettings:
    """Return a copy of the settings in which `is_linked` says whether the `config_path` symlink exists."""
    if (first := registries.link_target) is not None and first.is_absolute():
        root = node_root(first)
        with suppress(OSError):
            is_linked = _under_root(Path(registries.config_path), root).samefile(_under_root(first, root))
            return replace(registries, is_linked=is_linked)
    return registries


def read_text(target: PluginTable, root: Path) -> str | None:
    """Return the text of the configuration file to edit.

    A missing default file counts as empty. Any other missing file gives None, because it is a template that
    the operator must first create as a copy of the generated file.
    """
    try:
        return _text(Path(target.file), root)
    except FileNotFoundError:
        return "" if Path(target.file) == DEFAULT_FILE else None


def version_line(release: Release) -> str:
    """Return the `version = N` line that a new configuration file needs for this containerd release."""
    return f"version = {2 if release < _WITH_NEW_PLUGIN else 3}"


def environment_of(address: Path) -> dict[str, str] | None:
    """Return containerd's environment; None if its process is not visible."""
    with suppress(OSError):
        if (process := _listening_process(address)) is not None:
            entries = (process / "environ").read_bytes().decode(errors="replace").split("\0")
            return dict(entry.split("=", 1) for entry in entries if "=" in entry)
    return None


def _listening_process(address: Path) -> Path | None:
    """Return the /proc directory of the process listening on a socket; None if it is not visible."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        probe.connect(str(address))
        credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    number, _, _ = _CREDENTIALS.unpack(credentials)
    return Path(f"/proc/{number}") if number else None


def read_files(file: Path, root: Path) -> list[tuple[Path, Mapping[str, Any]]]:
    """Parse containerd's configuration file and its imports, in the order that containerd reads them.

    The result is empty if the default file does not exist, because containerd runs without it.

    Raises:
        OSError: a file cannot be read.
        TextFileError: a file is not valid TOML.
    """
    if file == DEFAULT_FILE and not _under_root(file, root).exists():
        return []
    found: dict[Path, Mapping[str, Any]] = {}
    pending = [file]
    while pending and len(found) < MAX_FILES:
        path = pending.pop(0)
        if path in found:
            continue
        try:
            document = found[path] = parse_toml(_text(path, root))
        except FileNotFoundError:
            if not found:
                raise
            # containerd would not start without the import, so it exists but is not mounted here.
            continue
        imports = document.get("imports")
        for pattern in imports if isinstance(imports, list) else []:
            pending += _matching(path.parent / str(pattern), root)
    return list(found.items())


def _matching(pattern: Path, root: Path) -> list[Path]:
    if "*" not in str(pattern):
        return [pattern]
    return [Path("/") / path.relative_to(root) for path in sorted(root.glob(str(pattern.relative_to("/"))))]


def _under_root(path: Path, root: Path) -> Path:
    return root / path.relative_to("/")


def _text(path: Path, root: Path) -> str:
    with _under_root(path, root).open("rb") as content:
        return decode_text(content.read(MAX_FILE_BYTES))


def stable_path(path: Path) -> Path:
    """Replace the revision in a snap's path (MicroK8s) with the stable `current` symlink."""
    return Path(_SNAP_REVISION.sub(r"\1/current/", str(path)))


def parse_release(version: str) -> Release | None:
    """Return the major and minor version, ignoring any suffix."""
    found = _RELEASE.match(version)
    return None if found is None else (int(found[1]), int(found[2]))


def from_status(config: Mapping[str, Any]) -> RegistrySettings | None:
    """Extract the registry settings from the CRI plugin's status. Return None if absent, as in 2.x."""
    registry = _table(config, "registry")
    if "configPath" not in registry:
        return None
    return RegistrySettings(
        config_path=str(registry["configPath"]),
        conflicts=_conflicts(registry, (1, 0)),
        discards_layers=_table(config, "containerd").get("discardUnpackedLayers") is True,
    )


def from_exports(exports: Mapping[str, str]) -> RegistrySettings | None:
    """Extract the registry settings that the CRI image plugin exports. Return None before containerd 2.4."""
    if "RegistryConfigPath" not in exports:
        return None
    discards = exports.get("DiscardUnpackedLayers") == "true"
    return RegistrySettings(
        config_path=exports["RegistryConfigPath"], reads_lists=discards, discards_layers=discards
    )


def from_files(release: Release, files: ConfigFiles) -> RegistrySettings:
    """Return the registry settings that this containerd release derives from its configuration files."""
    settings = _settings(release, files)
    registry = _table(settings, "registry")
    switches = ("use_local_image_pull", "discard_unpacked_layers", "image_pull_with_sync_fs")
    default_path = "" if release < _WITH_DEFAULT_PATH or registry.get("mirrors") else _DEFAULT_PATH
    return RegistrySettings(
        config_path=str(registry.get("config_path", "")) or default_path,
        conflicts=_conflicts(registry, release),
        reads_lists=release < WITH_TRANSFER
        or any(registry.get(key) for key in ("mirrors", "configs", "auths"))
        or settings.get("max_concurrent_downloads", _DEFAULT_DOWNLOADS) != _DEFAULT_DOWNLOADS
        or settings.get("disable_snapshot_annotations") is False
        or any(settings.get(switch) is True for switch in switches),
        discards_layers=settings.get("discard_unpacked_layers") is True,
    )


def table_to_edit(release: Release, files: ConfigFiles, *, file: Path) -> PluginTable:
    """Return the TOML table in which the operator should change the registry settings.

    This is the highest-precedence table that already has registry settings, or else the release's default
    table. `file` is the path to create if containerd runs without a configuration file.
    """
    default = OLD_PLUGIN if release < _WITH_NEW_PLUGIN else NEW_PLUGIN
    if not files:
        note = f", a new file that begins with `{version_line(release)}`"
        return PluginTable(plugin=default, file=str(file), note=note)
    tables = [table for group in _tables(release, files) for kind in group for table in kind]
    effective = next((table for table in reversed(tables) if "registry" in table[2]), None)
    path, plugin, _ = effective or next(table for table in tables if table[0] == files[0][0])
    return PluginTable(plugin=plugin, file=str(path))


def redirect_to_template(target: PluginTable, root: Path) -> PluginTable:
    """Redirect `target` to the template file if the configuration is generated, as on k3s and MicroK8s.

    Raises:
        OSError: the file cannot be read.
        TextFileError: the file cannot be decoded.
    """
    path = Path(target.file)
    if not _under_root(path, root).exists():
        return target
    template = _GENERATED_FROM.search(_text(path, root))
    edited = path.with_name(template[1] if template else f"{path.stem}-template{path.suffix}")
    if _under_root(edited, root).exists():
        return replace(target, file=str(edited), note="")
    note = f", a new file that begins as a copy of {path.name}"
    return replace(target, file=str(edited), note=note) if template else target


def default_table(release: Release) -> PluginTable:
    """Return the TOML table in which a containerd release expects registry settings by default.

    This is the fallback when containerd's configuration files cannot be read.
    """
    file = "containerd's configuration"
    if release < _WITH_NEW_PLUGIN:
        return PluginTable(plugin=OLD_PLUGIN, file=file)
    note = f' (if the file has `version = 2` and a [plugins."{OLD_PLUGIN}".registry] table, use that table)'
    return PluginTable(plugin=NEW_PLUGIN, file=file, note=note)


def _settings(release: Release, files: ConfigFiles) -> Mapping[str, Any]:
    """Return the CRI image settings after merging and migrating the files as this containerd release does."""
    groups = [[[table for _, _, table in kind] for kind in group] for group in _tables(release, files)]
    if release < _WITH_NEW_PLUGIN:
        # The last table replaces all earlier ones.
        return _flatten(next((table for _, old in groups for table in old[::-1] if table), {}))
    return _merged(*(_merged(*new) | _flatten(_merged(*old)) for new, old in groups))


def _tables(release: Release, files: ConfigFiles) -> Iterator[tuple[list[_Table], list[_Table]]]:
    """Yield the 2.x-style and 1.x-style CRI plugin tables of each group of files that is migrated together.

    Up to containerd 2.2, all files form one group with one format version. From 2.3, each file is its own
    group. The 1.x tables override the 2.x tables, but apply only if the group's version is older than the
    release's own format.
    """
    own_format = 3 if release < _WITH_FORMAT_4 else 4
    for group in [files] if release < _WITH_FORMAT_4 else [[file] for file in files]:
        version = next((number for _, document in group[::-1] if (number := _version(document)) >= 2), 3)
        new = [(path, NEW_PLUGIN, _table(document, "plugins", NEW_PLUGIN)) for path, document in group]
        old = [
            (path, name := _old_name(document), _table(document, "plugins", name)) for path, document in group
        ]
        is_old = release < _WITH_NEW_PLUGIN
        yield [] if is_old else new, old if is_old or version < own_format else []


def _flatten(old_table: dict[str, Any]) -> dict[str, Any]:
    """Convert a 1.x CRI plugin table to the 2.x layout by hoisting the keys of its `containerd` subtable."""
    return old_table | _table(old_table, "containerd")


def _version(document: Mapping[str, Any]) -> int:
    version = document.get("version", 0)
    return version if isinstance(version, int) else 0


def _old_name(document: Mapping[str, Any]) -> str:
    is_oldest = _version(document) < 2 and OLD_PLUGIN not in _table(document, "plugins")
    return OLDEST_PLUGIN if is_oldest else OLD_PLUGIN


def _merged(*tables: Mapping[str, Any]) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    for key, value in (item for table in tables for item in table.items()):
        previous = merged.get(key)
        merged[key] = (
            _merged(previous, value) if isinstance(previous, dict) and isinstance(value, dict) else value
        )
    return merged


def _conflicts(registry: Mapping[str, Any], release: Release) -> tuple[str, ...]:
    configs = _table(registry, "configs") if release < _WITH_NEW_PLUGIN else {}
    with_tls = [f'registry.configs."{name}".tls' for name in configs if _table(configs, name).get("tls")]
    return (*(["registry.mirrors"] if registry.get("mirrors") else []), *with_tls)


def _table(document: Mapping[str, Any], *names: str) -> dict[str, Any]:
    for name in names:
        table = document.get(name)
        document = table if isinstance(table, dict) else {}
    return dict(document)
