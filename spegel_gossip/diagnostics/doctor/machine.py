"""What can be seen of a machine without a running node: directories, ports, containerd."""

from __future__ import annotations

import errno
import os
import shutil
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.surroundings import check_surroundings
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.stores.containerd.config import CONTENT_PLUGIN, ContainerdConfig
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, Level

_OURS = "spegel-gossip"
_LISTENING = "0A"
"""The state of a listening socket in /proc/net/tcp."""

LEAST_FREE_BYTES = 1 << 20
"""The state is some hundred kilobytes, and is written beside the old one before it takes its place."""


LEAST_FREE_FOR_IMAGES = 100_000_000
"""Bytes; one layer is often larger."""


def state_dir(path: Path) -> Finding:
    """Return whether the state directory can be written and has room."""
    bad = Check.STATE_DIR.fail
    try:
        room = os.statvfs(path)
    except OSError as exc:
        return bad(f"{path} cannot be looked at ({exc.strerror})", "make or mount the state directory")
    if room.f_flag & os.ST_RDONLY:
        return bad(f"{path} is on a disk that is mounted read-only", "mount it for writing")
    if not os.access(path, os.W_OK | os.X_OK):
        return bad(f"{path} may not be written by this user", "run as root, or change its owner")
    if room.f_bavail * room.f_frsize < LEAST_FREE_BYTES or (room.f_files and not room.f_favail):
        return bad(
            f"the disk of {path} is full, so that a restarted node may not find the others",
            "free some space on it",
        )
    return Check.STATE_DIR.ok(f"{path} can be written")


def full_disk(root: Path, needed: int = LEAST_FREE_FOR_IMAGES) -> Finding | None:
    """Return that there is no room for images, if that is so.

    Args:
        root: containerd's
        needed: bytes that are to come
    """
    # In a pod only the content directory is the node's.
    path = root / CONTENT_PLUGIN
    try:
        usage = shutil.disk_usage(path)
    except OSError:
        return None
    if usage.free >= needed or not usage.total:
        return None
    return Check.CONTAINERD.fail(
        f"the disk of {path} has only {usage.free // 1_000_000} MB free, so that pulls fail",
        "free some space on it: `crictl rmi --prune` removes the images that nobody uses",
    )


def ports(listeners: Sequence[tuple[str, Address]]) -> Finding:
    """Return whether a node could have its ports now; each comes with the flag that chose it."""
    for flag, address in listeners:
        trouble = bind_error(address)
        if trouble is None:
            continue
        summary = f"{flag} {address} cannot be had ({os.strerror(trouble).lower()})"
        match trouble:
            case errno.EADDRNOTAVAIL:
                remedy = f"give an address of this machine as {flag}"
            case errno.EACCES:
                remedy = f"run as root, or give {flag} a port above 1023"
            case _:
                program = _listening_at(address.port)
                summary = f"{flag} {address} is taken by {program or 'another program'}"
                remedy = f"stop that program, or give another port as {flag}"
                if program.startswith(_OURS):
                    remedy = "that is a running node: give its --state-dir or --admin-socket to ask it"
        return Check.SETTINGS.fail(summary, remedy)
    return Check.SETTINGS.ok("the settings are right, and the ports free")


def bind_error(address: Address) -> int | None:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address.host, address.port))
            probe.listen(1)
    except OSError as exc:
        return exc.errno or errno.EADDRINUSE
    return None


def _listening_at(port: int) -> str:
    """Return which program listens on a TCP port; empty if that cannot be seen from here."""
    sockets = set()
    for table in (Path("/proc/net/tcp"), Path("/proc/net/tcp6")):
        with suppress(OSError):
            for fields in (line.split() for line in table.read_text().splitlines()[1:]):
                if fields[3] == _LISTENING and int(fields[1].rpartition(":")[2], 16) == port:
                    sockets.add(f"socket:[{fields[9]}]")
    for descriptor in Path("/proc").glob("[0-9]*/fd/*") if sockets else ():
        with suppress(OSError):
            if str(descriptor.readlink()) in sockets:
                process = descriptor.parents[1]
                return f"{(process / 'comm').read_text().strip()} (process {process.name})"
    return ""


def containerd(
    config: ContainerdConfig, hosts_dirs: Sequence[Path], *, keeps_layers: bool = True
) -> Iterator[Finding]:
    """Yield whether containerd answers, its content can be read, and it reads our hosts.toml."""
    # Only here: grpc takes longer to import than all the rest.
    from spegel_gossip.stores.containerd.hosts_check import ask, judge
    from spegel_gossip.stores.containerd.service import ContainerdService, socket_trouble
    from spegel_gossip.stores.containerd.survey import choose_root
    from spegel_gossip.stores.content import ContentStoreUnavailableError

    trouble = socket_trouble(config.address)
    if trouble is not None:
        yield complaint(Check.CONTAINERD, trouble)
        return
    service = ContainerdService(config)
    try:
        version = service.version()
        root = choose_root(service.content_root(), config.root, service.blobs())
        if root is None:
            yield Check.CONTAINERD.warn(
                f"the content of containerd {version} cannot be read beneath {config.root}",
                "mount the directory, or correct --containerd-root; blobs go through its socket till then",
            )
        else:
            summary = f"containerd {version} answers, and its content can be read"
            yield Check.CONTAINERD.ok(summary)
        yield from judge(
            ask(service, config.address, hosts_dirs), hosts_dirs, None, keeps_layers=keeps_layers
        )
    except ContentStoreUnavailableError as exc:
        yield complaint(Check.CONTAINERD, str(exc))
    finally:
        service.close()


def complaint(check: Check, reason: str, *, level: Level = Level.FAIL) -> Finding:
    """Return a finding from a message in this project's form: what is so, a colon, what to do."""
    summary, _, remedy = reason.rpartition(": ")
    return Finding(
        check=check,
        level=level,
        summary=summary or reason,
        remedy=remedy if summary else "see the node's log",
    )


def examine(values: Mapping[str, Any]) -> Iterator[Finding]:
    """Return what is found on this machine with a node's settings, by field name; nothing is changed."""
    values = dict(values)
    if values["cluster_key_file"] is None:
        # The node may have been told where its key is, and this command not.
        values["plaintext"] = True
    try:
        config = NodeConfig(**values)
    except ConfigError as exc:
        yield complaint(Check.SETTINGS, str(exc))
        return
    try:
        check_surroundings(config, makes_state_dir=False)
    except ConfigError as exc:
        yield complaint(Check.SETTINGS, str(exc))
    yield ports(
        [
            ("--registry-listen", config.registry_listen),
            ("--peer-listen", config.peer_listen),
            ("--status-listen", config.status_listen),
        ]
    )
    if config.state_dir.exists():
        yield state_dir(config.state_dir)
    if config.store is Store.CONTAINERD:
        yield from containerd(
            config.containerd, config.hosts_dir.directories, keeps_layers=config.keep_layers
        )
