"""`spegel-gossip cleanup`: undoes the mirror's changes to a node. The chart's uninstall hook runs it.

The hook starts a DaemonSet. Each of its pods cleans one node and then opens a TCP port. A Job finds the pods
through a headless Service and waits until every port is open. This tells Helm when cleanup is done, even
without access to the API server. While a step fails, the port stays closed, so the Job names that node.
"""

import errno
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import click

from spegel_gossip.cli.cleanup_taint import cleanup_taint
from spegel_gossip.cli.cleanup_wait import begin_stand_in, cleanup_wait, stand_in_option
from spegel_gossip.cli.hosts import HOSTS_SETTINGS, hosts_config, remove_and_report
from spegel_gossip.cli.output import print_line
from spegel_gossip.cli.settings import load_settings, setting_options
from spegel_gossip.cli.state_files import remove_login_hashes, remove_state_files, restrict_state_files
from spegel_gossip.config import admin_socket_path
from spegel_gossip.config.values import named, parse_listen_address
from spegel_gossip.diagnostics.admin.client import has_listener
from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.membership.declarations.saved import end_saved_declarations
from spegel_gossip.net.ports import explain_taken
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.swim.address import Address
from spegel_gossip.util.paths import exists
lazy from spegel_gossip.kube.daemonset import has_daemonset, wait_for_deletion
lazy from spegel_gossip.stores.containerd.copies.deletion import delete_copies, delete_pulled_names
lazy from spegel_gossip.stores.containerd.copies.pull_journal import PullJournal
lazy from spegel_gossip.stores.containerd.disk.labels import release_all
lazy from spegel_gossip.stores.containerd.service import ContainerdService
lazy from spegel_gossip.stores.containerd.socket_diagnosis import diagnose_socket

CONTAINERD_SETTINGS = ("containerd_address", "containerd_namespace")

ROUND_INTERVAL = 2.0
"""Seconds between checks for a mirror that is still running."""

RETRY_INTERVAL = 10.0
"""Seconds until a pod repeats a cleanup in which a step failed."""


@click.group("cleanup")
def cleanup() -> None:
    """Undo the mirror's changes to nodes. The chart's uninstall hook runs these commands."""


cleanup.add_command(cleanup_taint)
cleanup.add_command(cleanup_wait)


@cleanup.command("content")
@setting_options(*CONTAINERD_SETTINGS)
def cleanup_content(**flags: object) -> None:
    """Let containerd garbage-collect the extra layers and images that the mirror keeps on this node.

    Stop the mirror first. Images that containerd pulled stay usable.
    """
    _release_content(load_settings(flags))


@cleanup.command("node")
@setting_options(*HOSTS_SETTINGS, *CONTAINERD_SETTINGS, "admin_socket", "state_dir")
@click.option(
    "--remove-hosts/--keep-hosts", default=True, help="Remove the mirror from hosts.toml.", show_default=True
)
@click.option(
    "--remove-content",
    is_flag=True,
    envvar="SPEGEL_GOSSIP_REMOVE_CONTENT",
    help="Also let containerd delete the layers and images that it keeps only for the mirror.",
)
@click.option(
    "--keep-declarations",
    is_flag=True,
    envvar="SPEGEL_GOSSIP_CLEANUP_KEEP_DECLARATIONS",
    help="Do not end the pause (`pause`) or the registry outages (`outage start`) that this node has saved. "
    "By default they are marked as ended, which ends them on all nodes if this node rejoins the "
    "cluster. Use this flag if the other nodes keep running the mirror.",
)
@click.option(
    "--remove-state",
    is_flag=True,
    help="Also delete the mirror's files in --state-dir, such as the saved member addresses, the digests of "
    "tags, and the images in its `layout` directory.",
)
@click.option(
    "--answer",
    metavar="ADDRESS:PORT",
    help="Address to listen on after cleanup, instead of exiting. `cleanup wait` connects to it to see that "
    "this node is done.",
)
@click.option(
    "--after",
    metavar="NAMESPACE/NAME",
    envvar="SPEGEL_GOSSIP_CLEANUP_AFTER",
    help="Wait until this DaemonSet is deleted before cleaning the node. The pod's ServiceAccount needs "
    "`get` on the DaemonSet.",
)
@stand_in_option
def cleanup_node(
    *,
    remove_hosts: bool,
    remove_content: bool,
    keep_declarations: bool,
    remove_state: bool,
    answer: str | None,
    after: str,
    stand_in: str | None,
    **flags: object,
) -> None:
    """Undo the mirror's changes to this node, once the mirror has stopped."""
    address = None if answer is None else named("--answer", parse_listen_address, answer)
    # PID 1 of a container ignores signals that have no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    values = load_settings(flags)
    if after:
        wait_for_deletion(
            after, partial(has_daemonset, *named("--after", _parse_daemonset, after)), print_line
        )
    state_dir = values["state_dir"]
    admin_socket = admin_socket_path(values["admin_socket"], state_dir)
    steps: list[Callable[[], None]] = []
    if not keep_declarations:
        steps.append(partial(_end_declarations, state_dir))
    if remove_hosts:
        steps.append(partial(_restore_hosts, values))
    steps.append(partial(_protect_state, state_dir))
    steps.append(partial(_remove_data, values, admin_socket, content=remove_content, state=remove_state))
    errors = _run_steps(steps, admin_socket)
    if address is None:
        if errors:
            failure = ConfigError if isinstance(errors[0], ConfigError) else SpegelGossipError
            raise failure("cleanup is incomplete: fix the errors above, and run it again")
        print_line("cleanup is done")
        return
    if stand_in:
        begin_stand_in(stand_in, address.host)
    while errors:
        print_line(f"cleanup is incomplete; trying again in {RETRY_INTERVAL:g} s")
        time.sleep(RETRY_INTERVAL)  # noqa: TID251 - no event loop here
        errors = _run_steps(steps, admin_socket)
    _answer(address)


def _run_steps(steps: Sequence[Callable[[], None]], admin_socket: Path) -> list[Exception]:
    """Run every step, even after a failure. Print the errors, and return them."""
    # A mirror that is still running would write its entries, labels and state again.
    while has_listener(admin_socket):
        time.sleep(ROUND_INTERVAL)  # noqa: TID251 - no event loop here
    errors: list[Exception] = []
    for step in steps:
        try:
            step()
        except (SpegelGossipError, OSError) as exc:
            print_line(exc, err=True)
            errors.append(exc)
    return errors


def _end_declarations(state_dir: Path) -> None:
    for ended in end_saved_declarations(state_dir):
        print_line(f"ended: {' '.join(ended.topic).strip()}")


def _protect_state(state_dir: Path) -> None:
    """Leave no hash of a secret, and nothing that other users can read, even if the state stays."""
    remove_login_hashes(state_dir)
    for failure in restrict_state_files(state_dir):
        print_line(f"other users may still read {failure.filename} ({failure.strerror}): delete it", err=True)


def _restore_hosts(values: Mapping[str, Any]) -> None:
    if not remove_and_report(hosts_config(values)):
        raise SpegelGossipError(f"{values['hosts_dir']} is not fully restored: correct the files named above")


def _remove_data(values: Mapping[str, Any], admin_socket: Path, *, content: bool, state: bool) -> None:
    """This is one step, because another attempt to remove the content needs the state's pull journal."""
    containerd = values["containerd_address"]
    if content and exists(containerd):
        _release_content(values, values["state_dir"])
    elif content:
        # Do not fail: a Helm release that was installed with the wrong paths must still uninstall.
        print_line(
            f"containerd's socket {containerd} does not exist, so the layers and images kept "
            "for the mirror were not removed: check --containerd-address",
            err=True,
        )
    if state:
        remove_state_files(values["state_dir"], admin_socket)


def _answer(address: Address) -> NoReturn:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        listener = socket.create_server((address.host, address.port), family=family)
    except OSError as exc:
        cause = explain_taken(address.port) if exc.errno == errno.EADDRINUSE else ""
        raise SpegelGossipError(
            f"--answer: cannot listen on {address} ({os.strerror(exc.errno or 0)}); cleanup is done, but "
            f"`cleanup wait` cannot confirm it: {cause or 'choose a free port on an address of this node'}"
        ) from exc
    with listener:
        print_line(f"cleanup is done; listening on {address}")
        while True:
            listener.accept()[0].close()


def _parse_daemonset(text: str) -> tuple[str, str]:
    namespace, _, name = text.partition("/")
    if not namespace or not name:
        raise ConfigError(f"{text!r} is not NAMESPACE/NAME: write it as spegel-gossip/spegel-gossip")
    return namespace, name


def _release_content(values: Mapping[str, Any], state_dir: Path | None = None) -> None:

    config = ContainerdConfig(address=values["containerd_address"], namespace=values["containerd_namespace"])
    if (problem := diagnose_socket(config.address)) is not None:
        raise SpegelGossipError(problem.summary, remedy=problem.remedy)
    with closing(ContainerdService(config)) as service:
        if state_dir is not None and (pull := PullJournal(state_dir).pull) is not None:
            delete_pulled_names(service, pull)
        print_line(f"spare copies removed: {delete_copies(service)}")
        print_line(f"layer labels removed: {release_all(service)}")
