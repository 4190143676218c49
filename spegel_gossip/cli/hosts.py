"""`spegel-gossip hosts` and `cleanup`: containerd's way to this mirror, made and undone.

`cleanup` is what the chart's uninstall hook runs. The pods of one DaemonSet undo what was
done to their nodes and then accept connections; the pod of a Job finds them through a
headless Service and connects until all accept. So helm knows when it is done, and nobody
needs the API server's leave for it.
"""

from __future__ import annotations

import dataclasses
import shutil
import signal
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import NoReturn

import click

from spegel_gossip.admin.client import has_listener
from spegel_gossip.cli.cleanup_wait import cleanup_wait
from spegel_gossip.cli.output import print_json, print_table, say
from spegel_gossip.cli.settings import load_settings, setting_options
from spegel_gossip.config import admin_socket_path
from spegel_gossip.config.values import parse_listen_address
from spegel_gossip.findings import Level
from spegel_gossip.hosts.files import Change, HostsConfig, remove_hosts, show_hosts, write_hosts
from spegel_gossip.hosts.plan import HostsEntry, HostsState

HOSTS_SETTINGS = ("hosts_dir", "registry_listen", "mirror_address", "mirror_registries")

ROUND_INTERVAL = 2.0


@click.group("hosts")
def hosts() -> None:
    """Write, remove or show the hosts.toml files that send containerd to this mirror.

    containerd reads them at every pull; it need not be restarted, but its own
    configuration must name their directory as config_path.
    """


@hosts.command("write")
@setting_options(*HOSTS_SETTINGS, "containerd_address")
@click.option(
    "--lenient", is_flag=True, help="Do not fail because some files had to be left alone; say which."
)
@click.pass_context
def write(context: click.Context, /, lenient: bool, **flags: object) -> None:
    """Put this mirror first in every registry's file; keep what else they say.

    Where containerd runs, also say whether it reads them, and which line to change if it does not.
    """
    config = hosts_config(flags)
    changes, entries = write_hosts(config)
    print_changes(config, changes)
    for entry in entries:
        if entry.note:
            say(f"{entry.directory}/{entry.folder}: {entry.note}", err=True)
    _print_unread(load_settings(flags)["containerd_address"], config)
    if not lenient and any(entry.is_wanted and entry.state is not HostsState.CURRENT for entry in entries):
        context.exit(1)


@hosts.command("remove")
@setting_options(*HOSTS_SETTINGS)
@click.pass_context
def remove(context: click.Context, /, **flags: object) -> None:
    """Take ours out: files are then as they were, or, if changed since, without our table."""
    if not take_out(hosts_config(flags)):
        context.exit(1)


@hosts.command("show")
@setting_options(*HOSTS_SETTINGS)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def show(as_json: bool, **flags: object) -> None:
    """Show which files are in place, which are others', and what would be written."""
    config = hosts_config(flags)
    entries = show_hosts(config)
    if as_json:
        print_json({"hosts_dir": str(config.hosts_dir), "entries": [_as_json(entry) for entry in entries]})
        return
    is_list = len({entry.directory for entry in entries}) > 1
    print_table(
        ("REGISTRY", *(["DIRECTORY"] if is_list else []), "STATE", "NOTE"),
        [
            (_registry(entry), *([entry.directory] if is_list else []), entry.state.value, entry.note)
            for entry in entries
        ],
    )


def hosts_config(flags: Mapping[str, object]) -> HostsConfig:
    """Return what the flags, the environment and the file say about hosts.toml."""
    values = load_settings(flags)
    return HostsConfig(
        hosts_dir=values["hosts_dir"],
        mirror=values["mirror_address"] or values["registry_listen"],
        registries=values["mirror_registries"],
    )


def _print_unread(address: Path, config: HostsConfig) -> None:
    """Say what keeps containerd from asking this mirror; nothing where no containerd is."""
    with suppress(PermissionError):
        if not address.exists():
            return
    # Only here: grpc takes longer to import than all the rest.
    from spegel_gossip.doctor.machine import containerd
    from spegel_gossip.stores.containerd.config import ContainerdConfig

    for finding in containerd(ContainerdConfig(address=address), config.hosts_dir.directories):
        # Its content is none of this command's business.
        if finding.remedy and finding.level is Level.FAIL:
            say(f"{finding.summary}: {finding.remedy}", err=True)


def take_out(config: HostsConfig) -> bool:
    """Take ours out and say so; return whether nothing of ours is left."""
    changes, left = remove_hosts(config)
    print_changes(config, changes)
    for file, reason in left.items():
        say(f"{file} still names this mirror: {reason}", err=True)
    return not left


def print_changes(config: HostsConfig, changes: list[Change]) -> None:
    """Say what was done, or that nothing had to be."""
    for change in changes:
        say(f"{'removed' if change.is_removed else 'wrote'} {change.file}")
    if not changes:
        say(f"nothing to change in {config.hosts_dir}")


def _registry(entry: HostsEntry) -> str:
    return "all others (_default)" if entry.folder == "_default" else entry.folder


def _as_json(entry: HostsEntry) -> dict[str, object]:
    return dataclasses.asdict(entry)


@click.group("cleanup")
def cleanup() -> None:
    """Undo what was done to nodes, and wait for it: the chart's uninstall hook."""


@cleanup.command("node")
@setting_options(*HOSTS_SETTINGS, "state_dir")
@click.option(
    "--remove-hosts/--keep-hosts", default=True, help="Whether hosts.toml is ours to undo.", show_default=True
)
@click.option("--remove-state", is_flag=True, help="Empty the state directory too.")
@click.option(
    "--answer", metavar="ADDRESS:PORT", required=True, help="Where to accept connections once all is done."
)
def cleanup_node(remove_hosts: bool, remove_state: bool, answer: str, **flags: object) -> None:
    """Take ours out of this node's hosts.toml, then accept connections until ended."""
    address = parse_listen_address(answer)
    # The first process of a container gets no signal that it did not ask for.
    signal.signal(signal.SIGTERM, _end)
    if remove_hosts:
        take_out_for_good(hosts_config(flags))
    if remove_state:
        state_dir = load_settings(flags)["state_dir"]
        # A node writes there until its end, after its last transfers.
        while has_listener(admin_socket_path(None, state_dir)):
            time.sleep(ROUND_INTERVAL)  # noqa: TID251 - no event loop here, and nothing else to do
        _empty(state_dir)
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with socket.create_server((address.host, address.port), family=family) as listener:
        say(f"done; saying so on {address}")
        while True:
            listener.accept()[0].close()


cleanup.add_command(cleanup_wait)


def take_out_for_good(config: HostsConfig) -> None:
    """Take ours out until they stay out.

    In a large cluster it takes a minute until each mirror is told to stop. Until then it puts them back,
    each time after a longer pause, and only a longer silence says that it is gone. One that goes on after
    two minutes is there to stay: somebody has installed it anew.
    """
    take_out(config)
    answers = 0
    while (pause := config.pause_after(answers)) < config.recheck_interval:
        time.sleep(ROUND_INTERVAL + pause)  # noqa: TID251 - no event loop here, and nothing else to do
        changes, _ = remove_hosts(config)
        if not changes:
            return
        answers += 1
    say("a mirror still runs on this node, and puts its lines back", err=True)


def _end(_number: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(0)


def _empty(directory: Path) -> None:
    # The directory is a mount, which cannot be removed from inside.
    for entry in directory.iterdir():
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()
