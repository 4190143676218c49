"""Checks for Docker. dockerd reads hosts.toml itself, so containerd's CRI settings do not apply."""

import ipaddress
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from spegel_gossip.errors import redact_url
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import DOCKER_HUB, normalize_registry
from spegel_gossip.pullpath.hosts.docker import DAEMON_FILE, HOSTS_DIR, read_settings
from spegel_gossip.pullpath.hosts.endpoints import read_hosts
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.node_files import locate

NAMESPACE: Final = "moby"
DATA_ROOT: Final = "/var/lib/docker"

_GUIDE: Final = "see docs/tasks/other-clients.md"


def check(hosts_dirs: Sequence[Path], *, has_images: bool, daemon_file: Path = DAEMON_FILE) -> Finding | None:
    """Return a failure if Docker's configuration makes it bypass the mirror. This does blocking I/O.

    The mirror writes to `hosts_dirs`, if any. `has_images` is whether containerd holds Docker's images.
    """
    if not has_images and _uses_classic_store(daemon_file):
        return Check.HOSTS_READ.fail(
            "Docker uses its classic image store, which ignores hosts.toml",
            f'in Docker 28 or later, set "features": {{"containerd-snapshotter": true}} in {daemon_file} and '
            "restart Docker; existing images and containers are hidden until you switch back",
        )
    if hosts_dirs and HOSTS_DIR.resolve() not in {directory.resolve() for directory in hosts_dirs}:
        return Check.HOSTS_READ.fail(
            f"pulls bypass the mirror, because Docker reads {HOSTS_DIR} but the mirror writes hosts.toml "
            f"to {hosts_dirs[0]}",
            f"set --hosts-dir {HOSTS_DIR}",
        )
    return None


def check_daemon_settings(
    mirror: Address, *, daemon_file: Path = DAEMON_FILE, hosts_dir: Path = HOSTS_DIR
) -> Iterator[Finding]:
    """Warn of the registry settings in daemon.json that the mirror's entry turns off. This does blocking I/O.

    Docker applies them only to a registry for which hosts.toml yields a single host. The mirror edits that
    directory beside such settings only if it is the first in `--hosts-dir`.
    """
    visible_file, directory = locate(daemon_file), locate(hosts_dir)
    if visible_file is None or directory is None:
        return

    def only_server(registry: str) -> RegistryEndpoint | None:
        """Return the registry's host, if the mirror is the only other one."""
        hosts = read_hosts([directory], mirror, registry)
        return hosts.endpoints[0] if hosts.has_mirror and len(hosts.endpoints) == 1 else None

    settings = read_settings(visible_file)
    effect = "from Docker 28, this affects `docker build`, and all pulls with the containerd image store"
    if (mirrors := _strings(settings.get("registry-mirrors"))) and only_server(DOCKER_HUB):
        yield Check.HOSTS_WRITTEN.warn(
            f"Docker ignores registry-mirrors in {daemon_file}, because {hosts_dir} lists the mirror; "
            f"{effect}",
            f'add [host."{redact_url(mirrors[0])}"] to {hosts_dir}/{DOCKER_HUB}/hosts.toml ({_GUIDE})',
        )
    lost = [
        entry
        for entry in _strings(settings.get("insecure-registries"))
        if (registry := _folder_of(entry)) and (server := only_server(registry))
        if server.url.startswith("https:") and not server.skip_verify
    ]
    if lost:
        yield Check.HOSTS_WRITTEN.warn(
            f"Docker ignores insecure-registries in {daemon_file} for {format_names(lost)}, because "
            f"{hosts_dir} lists the mirror; {effect}",
            f'write server = "http://REGISTRY" and skip_verify = true to {hosts_dir}/REGISTRY/hosts.toml for '
            f"each registry, and replace any address range in daemon.json with its registries ({_GUIDE})",
        )


def _folder_of(entry: str) -> str:
    """Return the folder for an entry of `insecure-registries`, or "" if the entry makes no difference."""
    address = entry.rpartition("://")[2].rstrip("/")
    try:
        if "/" in address:
            return "" if ipaddress.ip_network(address, strict=False).is_loopback else DEFAULT_FOLDER
        return normalize_registry(address)
    except ValueError, InvalidReferenceError:
        return ""  # Docker does not start with such an entry.


def _strings(value: object) -> list[str]:
    return [one for one in value if isinstance(one, str)] if isinstance(value, list) else []


def _uses_classic_store(daemon_file: Path) -> bool:
    settings = read_settings(daemon_file)
    try:
        if (is_enabled := settings.get("features", {}).get("containerd-snapshotter")) is not None:
            return not is_enabled
        # The default depends on the version that was first installed. Only the classic store has this file.
        return any(Path(settings.get("data-root", DATA_ROOT)).glob("image/*/repositories.json"))
    except OSError, ValueError, AttributeError, TypeError:
        return False
