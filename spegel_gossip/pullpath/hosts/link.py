"""A symlink that makes containerd 2.x read hosts.toml without a restart.

containerd's default `config_path` is the list `/etc/containerd/certs.d:/etc/docker/certs.d`. Its transfer
service, which pulls images, mistakes the whole string for one path and finds nothing. This module creates a
symlink at that literal path, pointing to `/etc/containerd/certs.d`. The link is harmless if containerd parses
the list correctly, because it then reads that directory anyway.
"""

import os
from contextlib import suppress
from pathlib import Path

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.pullpath.hosts.disk import read_folders
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER, is_preexisting, is_registry_folder
from spegel_gossip.util.findings import format_names
from spegel_gossip.util.paths import is_symlink


class LinkError(SpegelGossipError):
    """The `config_path` symlink cannot be created or removed safely."""


def create_link(config_path: str, root: Path) -> bool:
    """Create the symlink, and return False if it already exists.

    `config_path` is the list exactly as it is configured in containerd. `root` is the directory under which
    this process sees the node's file system.

    Raises:
        LinkError: the link would activate existing registry configuration, or cannot be written.
    """
    link = root / config_path.lstrip("/")
    target = root / config_path.partition(":")[0].lstrip("/")
    try:
        if _points_to(link, target):
            return False
        if dormant := _foreign_folders(target):
            raise LinkError(
                f"did not create the symlink {config_path}, because containerd would then start using the "
                f"existing configuration for {format_names(dormant)}: remove that configuration, or "
                "enable it by setting config_path to the directory that contains it"
            )
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(os.path.relpath(target, link.parent))
    except OSError as exc:
        raise LinkError(
            f"cannot create the link {link} ({exc.strerror}): make {target.parent} writable, "
            "or set config_path in containerd's configuration"
        ) from exc
    return True


def remove_links(hosts_dir: Path, root: Path) -> list[Path]:
    """Remove the symlinks that `create_link` made to `hosts_dir`, and return their paths.

    Their empty parent directories are removed too. The links are found on disk, because containerd may be
    stopped or its `config_path` may have changed.

    Raises:
        LinkError: a link cannot be removed.
    """
    target = root / hosts_dir.relative_to("/")
    # The second form comes from a list whose first entry ends with a slash.
    tops = [Path(f"{target}:"), target / ":"]
    removed = []
    for directory, names, files in (entry for top in tops for entry in os.walk(top, topdown=False)):
        for link in (Path(directory, name) for name in [*names, *files]):
            if _points_to(link, target):
                try:
                    link.unlink()
                except OSError as exc:
                    raise LinkError(
                        f"cannot remove the symlink {link} ({exc.strerror}): delete it manually on the node"
                    ) from exc
                removed.append(link)
        with suppress(OSError):  # The directory contains other files.
            Path(directory).rmdir()
    return removed


def _points_to(link: Path, target: Path) -> bool:
    return is_symlink(link) and str(link.readlink()) == os.path.relpath(target, link.parent)


def _foreign_folders(hosts_dir: Path) -> list[str]:
    return [
        path.name
        for path, folder in read_folders(hosts_dir).items()
        if (path.name == DEFAULT_FOLDER or is_registry_folder(path.name)) and is_preexisting(folder)
    ]
