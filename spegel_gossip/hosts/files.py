"""Writes, removes and inspects the mirror's entries in `hosts.toml` files."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from spegel_gossip.errors import ConfigError
from spegel_gossip.hosts.disk import HOSTS_FILE, ConcurrentChangeError, apply, observe, recover
from spegel_gossip.hosts.document import (
    UneditableFileError,
    Upstream,
    WantedMirror,
    hosts_of,
    mirror_url,
    upstreams_in,
)
from spegel_gossip.hosts.plan import (
    Folder,
    HostsEntry,
    RemoveFile,
    Step,
    deciding_folder,
    describe,
    plan_remove,
    plan_write,
    stuck_in,
    wanted_in,
)
from spegel_gossip.hosts.values import ConfigPath, RegistryUrl
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, some_of

FIRST_PAUSE = 0.05
"""Seconds to wait before repairing a file, because other programs rewrite several files in a row."""

MAX_ATTEMPTS = 3
"""Attempts when files are modified concurrently."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostsConfig:
    """The desired `hosts.toml` files and their location."""

    hosts_dir: ConfigPath
    """containerd's `config_path`."""

    mirror: Address
    """Where containerd on this machine finds our registry."""

    registries: tuple[RegistryUrl, ...] = ()
    """The registries to mirror; empty for all."""

    recheck_interval: float = 60.0
    """Seconds between periodic checks. Other programs, such as k3s, rewrite the files."""

    def pause_after(self, repairs: int) -> float:
        """Return the backoff in seconds before a running node repairs the files again."""
        return min(FIRST_PAUSE * 2**repairs, self.recheck_interval)

    @property
    def mirror_url(self) -> str:
        """The mirror's URL in `hosts.toml`."""
        return mirror_url(self.mirror)


@dataclass(frozen=True, slots=True)
class Change:
    """A `hosts.toml` that was written or removed."""

    file: Path
    is_removed: bool


def write_hosts(config: HostsConfig) -> tuple[list[Change], list[HostsEntry]]:
    """Update the files; return the changes and the resulting state. Idempotent and blocking.

    Raises:
        ConfigError: there is no such directory, or something in it cannot be written to. The other
            files are still updated.
    """
    with _locked(config.hosts_dir) as directories:
        changes = _take_steps(
            directories, lambda seen: plan_write(config.mirror_url, _wanted(config, directories, seen), seen)
        )
        return changes, _described(config, directories)


def remove_hosts(config: HostsConfig) -> tuple[list[Change], dict[Path, str]]:
    """Remove our blocks; return the changes, and the files that were skipped with the reason. Blocks.

    Raises:
        ConfigError: there is no such directory, or something in it cannot be written to.
    """
    with _locked(config.hosts_dir) as directories:
        changes = _take_steps(directories, lambda seen: plan_remove(config.mirror_url, seen))
        stuck = stuck_in(config.mirror_url, _observed(directories))
        return changes, {folder / HOSTS_FILE: reason for folder, reason in stuck.items()}


def show_hosts(config: HostsConfig) -> list[HostsEntry]:
    """Return the state of the files without changing them. Blocks.

    Raises:
        ConfigError: there is no such directory, or it cannot be read.
    """
    with _translated(config.hosts_dir.first):
        return _described(config, _existing(config.hosts_dir))


def why_unasked(directories: Sequence[Path], mirror: Address, registry: str = "") -> Finding | None:
    """Return why containerd does not try the mirror first; None if it does or that is unknown. Blocks.

    Args:
        directories: where containerd looks, in its order
        mirror: where it finds the mirror
        registry: the registry to check; by default any
    """
    files, url = _deciding_files(directories, registry), mirror_url(mirror)
    if files is None:
        return None
    usual_remedy = remedy = "give --write-hosts, or add the mirror there as the first host"
    places = some_of([*map(str, directories)])
    why = f"it looks in {places}, and there is no hosts.toml for {registry or 'any registry'}"
    for file, folder in files.items():
        try:
            first = next(iter(hosts_of(folder.content or b"")), "")
        except UneditableFileError as exc:
            reason, _, remedy = str(exc).rpartition(": ")
            why = f"{file} {reason.removeprefix('it ')}"
            continue
        # Unreadable files get the benefit of the doubt. Compare ports, since addresses have many forms.
        if folder.obstacle or _has_port(first, mirror.port):
            return None
        why = f"{file} names {first} first, and not {url}" if first else f"{file} does not name {url}"
        remedy = usual_remedy
    return Check.HOSTS_READ.warn(f"containerd is bypassing the mirror: {why}", remedy)


def upstreams_of(directories: Sequence[Path], registry: str, mirror_port: int) -> list[Upstream]:
    """Return the hosts that containerd tries after the mirror; empty for the default. Blocks."""
    files = _deciding_files(directories, registry) or {}
    try:
        found = [one for folder in files.values() for one in upstreams_in(folder.content or b"")]
    except UneditableFileError:
        return []
    # The node's CA file may not be mounted in the pod.
    seen_here = [one if Path(one.authority).is_file() else Upstream(one.url) for one in found]
    return [one for one in seen_here if not _has_port(one.url, mirror_port)]


def _deciding_files(directories: Sequence[Path], registry: str) -> dict[Path, Folder] | None:
    """Return the file that applies to a registry, or all files; None if they cannot be read."""
    there = [directory for directory in directories if directory.is_dir()]
    try:
        seen = _observed(there)
    except (OSError, ConfigError):
        return None
    if not there:
        return None
    folders = [deciding_folder(registry, there, seen)] if registry else seen
    return {folder / HOSTS_FILE: seen[folder] for folder in folders if folder in seen}


def _has_port(url: str, port: int) -> bool:
    return re.search(rf":{port}(?:/|\Z)", url) is not None


def _observed(directories: Sequence[Path]) -> dict[Path, Folder]:
    return {path: folder for directory in directories for path, folder in observe(directory).items()}


def _existing(config_path: ConfigPath) -> list[Path]:
    """Return the directories that exist. containerd skips missing entries of a list."""
    found = [directory for directory in config_path.directories if directory.exists()]
    return found or [config_path.first]


def _described(config: HostsConfig, directories: Sequence[Path]) -> list[HostsEntry]:
    seen = _observed(directories)
    return describe(config.mirror_url, _wanted(config, directories, seen), seen)


def _wanted(
    config: HostsConfig, directories: Sequence[Path], seen: Mapping[Path, Folder]
) -> dict[Path, WantedMirror]:
    return wanted_in(config.mirror_url, config.registries, directories, seen)


def _take_steps(
    directories: Sequence[Path], plan: Callable[[Mapping[Path, Folder]], list[Step]]
) -> list[Change]:
    taken: list[Change] = []
    failed: dict[Path, OSError] = {}
    for directory in directories:
        recover(directory)
    for _ in range(MAX_ATTEMPTS):
        steps = [step for step in plan(_observed(directories)) if step.folder not in failed]
        if not steps:
            break
        for step in steps:
            try:
                apply(step)
                taken.append(Change(step.folder / HOSTS_FILE, isinstance(step, RemoveFile)))
            except OSError as exc:
                # One read-only folder must not block updates to the others.
                failed[step.folder] = exc
            except ConcurrentChangeError:
                recover(step.folder.parent)
    if failed:
        for directory in directories:
            # Remove partial files, which take up space on a full disk.
            with contextlib.suppress(OSError):
                recover(directory)
        raise next(iter(failed.values()))
    return taken


@contextlib.contextmanager
def _locked(config_path: ConfigPath) -> Iterator[list[Path]]:
    """Lock the directories: `hosts write` and the running node use the same temporary names."""
    with _translated(config_path.first), contextlib.ExitStack() as stack:
        directories = _existing(config_path)
        # A fixed order prevents deadlock.
        for directory in sorted(directories):
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield directories


@contextlib.contextmanager
def _translated(hosts_dir: Path) -> Iterator[None]:
    try:
        yield
    except OSError as exc:
        where = exc.filename if isinstance(exc.filename, str) else hosts_dir
        remedy = {
            errno.ENOENT: "make or mount it, and set it as config_path in containerd's own configuration",
            errno.EROFS: "mount it writable",
            errno.EACCES: "run as root, or let this user write to it",
            errno.EPERM: "run as root, or let this user write to it",
            errno.ENOSPC: "free up space on that disk",
        }.get(exc.errno or 0, "give another directory")
        raise ConfigError(f"--hosts-dir: {where}: {(exc.strerror or str(exc)).lower()}: {remedy}") from exc
