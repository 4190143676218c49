"""Checks that need no running node: directories, ports and containerd."""

import errno
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.paths import check_paths
from spegel_gossip.config.values import Store
from spegel_gossip.diagnostics.doctor import docker
from spegel_gossip.errors import ConfigError, Explanation
from spegel_gossip.net.listening import open_listener
from spegel_gossip.net.ports import ephemeral_among, explain_taken, how_to_reserve, sockets_at
from spegel_gossip.net.wire.sockets import bind_peer_sockets
from spegel_gossip.pullpath.hosts.docker import HOSTS_DIR
from spegel_gossip.pullpath.hosts.document import mirror_url
from spegel_gossip.pullpath.hosts.nerdctl import check_hidden
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, Level, format_names
from spegel_gossip.util.paths import exists
from spegel_gossip.util.permissions import access_remedy, capability_remedy, is_root
lazy from spegel_gossip.interfaces.content import ContentStoreUnavailableError
lazy from spegel_gossip.pullpath.containerd_config.checks import CRI_NAMESPACE, check_configuration
lazy from spegel_gossip.pullpath.containerd_config.configuration import read_configuration
lazy from spegel_gossip.stores.containerd.listing import choose_root
lazy from spegel_gossip.stores.containerd.service import ContainerdService
lazy from spegel_gossip.stores.containerd.socket_diagnosis import diagnose_socket

_PROGRAM = "spegel-gossip"


MIN_FREE_FOR_STATE = 1 << 20
"""Free bytes needed in the state directory. Its files are small, but an atomic write needs two copies."""


def state_dir(path: Path) -> Finding:
    fail = Check.STATE_DIR.fail
    try:
        stats = os.statvfs(path)
    except OSError as exc:
        return fail(f"cannot access {path} ({exc.strerror})", "create or mount the state directory")
    if stats.f_flag & os.ST_RDONLY:
        return fail(f"{path} is mounted read-only", "mount the state directory read-write")
    if not os.access(path, os.W_OK | os.X_OK):
        remedy = access_remedy(path, unless_root="run as root, or change the directory's owner")
        return fail(f"{path} is not writable by this user", remedy)
    if stats.f_bavail * stats.f_frsize < MIN_FREE_FOR_STATE or (stats.f_files and not stats.f_favail):
        return fail(
            f"the disk that holds {path} is full, so the node may not rejoin the cluster after a restart",
            "free some space on that disk",
        )
    return Check.STATE_DIR.ok(f"{path} is writable")


def unreserved_ports(config: NodeConfig) -> Iterator[Finding]:
    """Warn if an outgoing connection can take one of the mirror's ports while the mirror is not running."""
    if ports := ephemeral_among(address.port for address in config.listeners.values()):
        yield Check.SETTINGS.warn(
            f"ip_local_port_range includes {format_names([*map(str, ports)])}, so an outgoing connection can "
            "take a port of the mirror and keep it from starting",
            how_to_reserve(ports),
        )


def _ports(config: NodeConfig) -> Finding:
    for flag, address in config.listeners.items():
        error = bind_error(address, is_for_peers=flag == "--peer-listen")
        if error is None:
            continue
        summary = f"cannot bind {flag} {address} ({os.strerror(error).lower()})"
        match error:
            case errno.EADDRNOTAVAIL:
                remedy = f"set {flag} to an address of this machine"
            case errno.EACCES:
                privilege = capability_remedy("NET_BIND_SERVICE") if is_root() else "run as root"
                remedy = f"{privilege}, or set {flag} to a port above 1023"
            case errno.EADDRINUSE if cause := explain_taken(address.port):
                remedy = cause.remedy
                summary += f": {cause.summary}"
            case errno.EADDRINUSE:
                program = _listening_at(address.port)
                summary = f"{flag} {address} is taken by {program or 'another program'}"
                remedy = f"stop that program, or set {flag} to another port"
                if program.startswith(_PROGRAM):
                    remedy = "a node is already running: pass its --state-dir or --admin-socket to query it"
            case errno.EAFNOSUPPORT | errno.EPROTONOSUPPORT:
                remedy = f"enable IPv6, or set {flag} to an IPv4 address"
            case _:
                remedy = f"set {flag} to another address"
        return Check.SETTINGS.fail(summary, remedy)
    return Check.SETTINGS.ok("the settings are valid, and the ports are free")


def bind_error(address: Address, *, is_for_peers: bool = False) -> int | None:
    """Bind an address as a starting node does, and release it. Return the errno if that fails."""
    try:
        if is_for_peers:
            bind_peer_sockets(address.host, address.port).close()
        else:
            open_listener(address).close()
    except OSError as exc:
        return exc.errno or errno.EADDRINUSE
    return None


def _listening_at(port: int) -> str:
    """Return the name and PID of the process that listens on a port, or "" if none is found."""
    sockets = {sock.name for sock in sockets_at(port) if not sock.is_connected}
    if not sockets:
        return ""
    for descriptor in Path("/proc").glob("[0-9]*/fd/*"):
        with suppress(OSError):
            if str(descriptor.readlink()) in sockets:
                process = descriptor.parents[1]
                return f"{(process / 'comm').read_text().strip()} (process {process.name})"
    return ""


def containerd(
    config: ContainerdConfig, hosts_dirs: Sequence[Path], *, keeps_layers: bool = True
) -> Iterator[Finding]:
    """Check containerd's socket, content directory and registry configuration."""
    error = diagnose_socket(config.address)
    if error is not None:
        yield finding_from(Check.CONTAINERD, error)
        return
    service = ContainerdService(config)
    try:
        version = service.version()
        root = choose_root(service, config.root, service.blobs())
        if root is None:
            yield Check.CONTAINERD.warn(
                f"containerd {version} responds, but its content cannot be read under {config.root}",
                "mount the directory, or correct --containerd-root; until then blobs are read through "
                "containerd's socket, which is slower",
            )
        else:
            summary = f"containerd {version} responds, and its content is readable"
            yield Check.CONTAINERD.ok(summary)
        if config.namespace == docker.NAMESPACE or list(hosts_dirs) == [HOSTS_DIR]:
            has_images = config.namespace != docker.NAMESPACE or bool(service.images())
            yield from filter(None, [docker.check(hosts_dirs, has_images=has_images)])
        elif config.namespace == CRI_NAMESPACE:
            configuration = read_configuration(service, config.address, hosts_dirs)
            yield from check_configuration(configuration, hosts_dirs, keeps_layers=keeps_layers)
    except ContentStoreUnavailableError as exc:
        yield finding_from(Check.CONTAINERD, exc.explanation)
    finally:
        service.close()


def other_clients(mirror: Address) -> Iterator[Finding]:
    """Warn of the settings that nerdctl and Docker lose through the mirror's hosts.toml entries."""
    yield from check_hidden(mirror_url(mirror))
    yield from docker.check_daemon_settings(mirror)


def finding_from(check: Check, problem: Explanation, *, level: Level = Level.FAIL) -> Finding:
    fallback = "correct the setting" if check is Check.SETTINGS else "see the node's log"
    return Finding(check=check, level=level, summary=problem.summary, remedy=problem.remedy or fallback)


def examine(values: Mapping[str, Any]) -> Iterator[Finding]:
    """Check, without changing anything, whether a node with these settings could run on this machine."""
    values = dict(values)
    if values["cluster_key_file"] is None:
        # The service may have a key file that was not passed to this command.
        values["plaintext"] = True
    try:
        config = NodeConfig(**values)
    except ConfigError as exc:
        yield finding_from(Check.SETTINGS, exc.explanation)
        return
    try:
        check_paths(config, create_state_dir=False)
    except ConfigError as exc:
        yield finding_from(Check.SETTINGS, exc.explanation)
    yield _ports(config)
    yield from unreserved_ports(config)
    if exists(config.state_dir):
        yield state_dir(config.state_dir)
    if config.store is Store.CONTAINERD:
        yield from containerd(
            config.containerd, config.hosts_dir.directories, keeps_layers=config.keep_layers
        )
    yield from other_clients(config.mirror)
