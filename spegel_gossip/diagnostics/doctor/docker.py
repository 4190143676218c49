"""Checks for Docker. dockerd reads hosts.toml itself, so containerd's CRI settings do not apply."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from spegel_gossip.util.findings import Check, Finding
from spegel_gossip.util.paths import exists

NAMESPACE: Final = "moby"
HOSTS_DIR: Final = Path("/etc/docker/certs.d")
DAEMON_FILE: Final = Path("/etc/docker/daemon.json")
DATA_ROOT: Final = "/var/lib/docker"


def check(hosts_dirs: Sequence[Path], *, has_images: bool, daemon_file: Path = DAEMON_FILE) -> Finding | None:
    """Return a failure if Docker's configuration makes it bypass the mirror. This does blocking I/O.

    The mirror writes to `hosts_dirs`, if any. `has_images` is whether containerd holds Docker's images.
    """
    if not has_images and _uses_classic_store(daemon_file):
        return Check.HOSTS_READ.fail(
            "Docker uses its classic image store, which ignores hosts.toml",
            f'set "features": {{"containerd-snapshotter": true}} in {daemon_file} and restart Docker; '
            "existing images and containers are hidden until you switch back",
        )
    if hosts_dirs and HOSTS_DIR.resolve() not in {directory.resolve() for directory in hosts_dirs}:
        return Check.HOSTS_READ.fail(
            f"pulls bypass the mirror, because Docker reads {HOSTS_DIR} but the mirror writes hosts.toml "
            f"to {hosts_dirs[0]}",
            f"set --hosts-dir {HOSTS_DIR}",
        )
    return None


def _uses_classic_store(daemon_file: Path) -> bool:
    try:
        settings = json.loads(daemon_file.read_bytes().strip() or b"{}") if exists(daemon_file) else {}
        if (is_enabled := settings.get("features", {}).get("containerd-snapshotter")) is not None:
            return not is_enabled
        # The default depends on the version that was first installed. Only the classic store has this file.
        return any(Path(settings.get("data-root", DATA_ROOT)).glob("image/*/repositories.json"))
    except (OSError, ValueError, AttributeError, TypeError, RecursionError):
        return False
