"""Checks `hosts.toml` files for mistakes that make containerd bypass the mirror.

All functions block. `directories` lists the entries of containerd's `config_path`, in order. If `registry` is
empty, the files of all registries are checked.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from spegel_gossip.errors import ConfigError, redact_url
from spegel_gossip.hosts.disk import HOSTS_FILE, read_folders
from spegel_gossip.hosts.document import UneditableFileError, hosts_of, mirror_url
from spegel_gossip.hosts.plan import Folder, effective_folder
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.textfiles import parse_toml

BYPASSED: Final = "containerd is bypassing the mirror"

_CAPABILITIES: Final = ("pull", "resolve", "push", "referrers")
_TYPES: Final[dict[str, tuple[type | tuple[type, ...], str]]] = {
    "capabilities": (list, "a list"),
    "ca": ((str, list), "the path of a CA certificate, or a list of such paths"),
    "client": ((str, list), "the path of a client certificate, or a list of client certificates"),
    "skip_verify": (bool, "true or false"),
    "override_path": (bool, "true or false"),
    "header": (dict, "a table"),
}


def check_syntax(directories: Sequence[Path], mirror: Address, registry: str = "") -> Finding | None:
    """Return a failed check if a hosts.toml that lists the mirror is invalid, or else None.

    containerd ignores an invalid file entirely, and therefore bypasses the mirror.
    """
    for file, folder in (_effective_files(directories, registry) or {}).items():
        if folder.content and f":{mirror.port}".encode() in folder.content.replace(b"\0", b""):
            for error, remedy in _errors(file, folder.content):
                return Check.HOSTS_READ.fail(f"{BYPASSED}: {error}", remedy, cause=BYPASSED)
    return None


def _errors(file: Path, content: bytes) -> Iterator[tuple[str, str]]:
    try:
        hosts_of(content)
    except UneditableFileError as exc:
        yield _reason_and_remedy(file, exc)
        return
    document = parse_toml(content.decode())
    for host, table in [("the server", document), *document.get("host", {}).items()]:
        server = redact_url(host)
        if not isinstance(table, dict):
            yield (
                f"{file} has a plain value instead of a table for {server}, so containerd ignores the file",
                "write the host as a [host.'URL'] table",
            )
            return
        for key, (kind, expected) in _TYPES.items():
            if key in table and not isinstance(table[key], kind):
                yield (
                    f"{file} has an invalid {key} setting for {server}, so containerd ignores the file",
                    f"set {key} to {expected}",
                )
                return
        for name in table.get("capabilities", []):
            if str(name).lower() not in _CAPABILITIES:
                yield (
                    f"{file} has the unknown capability {name!r} for {server}, "
                    "so containerd ignores the file",
                    "change the capability to pull, resolve or push",
                )


def check_mirror_is_first(directories: Sequence[Path], mirror: Address, registry: str = "") -> Finding | None:
    """Return a failed check if no hosts.toml has the mirror as its first host, or else None.

    The check passes if the files cannot be read.
    """
    files, url = _effective_files(directories, registry), mirror_url(mirror)
    if files is None:
        return None
    default_remedy = remedy = "give --write-hosts, or add the mirror to hosts.toml as the first host"
    reason = (
        f"there is no hosts.toml for {registry or 'any registry'} in {format_names([*map(str, directories)])}"
    )
    for file, folder in files.items():
        try:
            first = next(iter(hosts_of(folder.content or b"")), "")
        except UneditableFileError as exc:
            reason, remedy = _reason_and_remedy(file, exc)
            continue
        # Unreadable files get the benefit of the doubt. Compare ports, since addresses have many forms.
        if folder.skip_reason or re.search(rf":{mirror.port}(?:/|\Z)", first):
            return None
        reason = (
            f"{file} lists {redact_url(first)} first, instead of the mirror {url}"
            if first
            else f"{file} does not list the mirror {url}"
        )
        remedy = default_remedy
    return Check.HOSTS_READ.fail(f"{BYPASSED}: {reason}", remedy, cause=BYPASSED)


def has_other_hosts(directories: Sequence[Path], mirror: Address, registry: str) -> bool:
    """Return whether a registry's hosts.toml may list a `server` or a host besides the mirror."""
    for folder in (_effective_files(directories, registry) or {}).values():
        with suppress(UneditableFileError):
            if folder.content and hosts_of(folder.content) == [mirror_url(mirror)]:
                return bool(parse_toml(folder.content.decode()).get("server"))
    return True


def _reason_and_remedy(file: Path, error: UneditableFileError) -> tuple[str, str]:
    reason, _, remedy = str(error).rpartition(": ")
    return f"{file} {reason.removeprefix('the file ')}", remedy


def _effective_files(directories: Sequence[Path], registry: str) -> dict[Path, Folder] | None:
    """Return the hosts.toml that containerd uses for `registry`, or all of them if `registry` is empty.

    Returns None if the directories are missing or cannot be read.
    """
    try:
        existing = [directory for directory in directories if directory.is_dir()]
        seen = read_folders(*existing)
    except (OSError, ConfigError):
        return None
    if not existing:
        return None
    folders = [effective_folder(registry, existing, seen)] if registry else seen
    return {folder / HOSTS_FILE: seen[folder] for folder in folders if folder in seen}
