"""Startup checks of the files and directories that the settings refer to."""

import errno
import os
from pathlib import Path

from spegel_gossip.config import NodeConfig, default_of
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.net.wire.keyring import load_keyring
from spegel_gossip.util.paths import exists, is_dir
from spegel_gossip.util.permissions import access_remedy

STATE_DIR_MODE = 0o700


def check_paths(config: NodeConfig, *, create_state_dir: bool = True) -> None:
    """Check the configured paths, and create the state directory if `create_state_dir` is set.

    containerd's socket and default root may be missing: containerd may start later, and blobs can be read
    through its API. An explicitly configured root must exist.

    Raises:
        ConfigError: a path is missing, unusable or malformed.
    """
    if config.cluster_key_file is not None:
        load_keyring(config.cluster_key_file)
    _check_dir_or_parent("--state-dir", config.state_dir, os.W_OK | os.X_OK)
    if create_state_dir:
        _make_state_dir(config.state_dir)
    pending_dir = None if exists(config.state_dir) else config.state_dir
    if config.admin_socket_path.parent != pending_dir:
        _check_dir("--admin-socket", config.admin_socket_path.parent, os.W_OK | os.X_OK)
    if config.containerd_root != default_of("containerd_root"):
        _check_dir("--containerd-root", config.containerd_root, os.X_OK)
    if config.store is Store.LAYOUT and config.layout_root_path.parent != pending_dir:
        _check_dir_or_parent("--layout-root", config.layout_root_path, os.R_OK | os.X_OK)
    if config.write_hosts:
        # When `config_path` lists several directories, containerd skips those that do not exist.
        directories = config.hosts_dir.directories
        for directory in [path for path in directories if _exists("--hosts-dir", path)] or directories[:1]:
            _check_dir("--hosts-dir", directory, os.W_OK | os.X_OK)


def _make_state_dir(path: Path) -> None:
    try:
        path.mkdir(mode=STATE_DIR_MODE, exist_ok=True)
    except OSError as exc:
        if exc.errno in {errno.ENOSPC, errno.EDQUOT}:
            return  # The node runs without its state, and creates the directory once there is room.
        raise ConfigError(
            f"--state-dir: cannot create {path} ({exc.strerror})",
            remedy="use a directory that this user can write to",
        ) from exc


def _check_dir_or_parent(flag: str, path: Path, wanted: int) -> None:
    if _exists(flag, path):
        _check_dir(flag, path, wanted)
    else:
        # Do not create parents: a missing parent means a typo or an unmounted volume.
        _check_dir(flag, path.parent, os.W_OK | os.X_OK)


def _check_dir(flag: str, path: Path, wanted: int) -> None:
    is_present = _exists(flag, path)
    if not is_dir(path):
        problem = "is not a directory" if is_present else "does not exist"
        raise ConfigError(f"{flag}: {path} {problem}", remedy="create or mount it, or use another directory")
    if not os.access(path, wanted):
        what = "written to" if wanted & os.W_OK else "entered"
        remedy = access_remedy(
            path, unless_root="change its permissions or its mount, or use another directory"
        )
        raise ConfigError(f"{flag}: {path} cannot be {what} by this user", remedy=remedy)


def _exists(flag: str, path: Path) -> bool:
    try:
        return exists(path)
    except OSError as exc:
        # A parent directory is not searchable, typically because it belongs to root.
        remedy = access_remedy(path, unless_root="run as a user with permission, or use another directory")
        raise ConfigError(f"{flag}: cannot access {path} ({exc.strerror})", remedy=remedy) from exc
