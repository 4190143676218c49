"""The options and arguments of the commands that call a running node's admin API."""

from collections.abc import Callable, Mapping
from functools import wraps
from pathlib import Path

import click

from spegel_gossip.cli.output import (
    json_option,
)
from spegel_gossip.cli.settings import SettingsFile, load_settings, setting_options
from spegel_gossip.config import admin_socket_path
from spegel_gossip.interfaces.routing import parse_key
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError
from spegel_gossip.oci.reference import Reference, without_transport

type _Command = Callable[..., None]

SOCKET_FLAGS = ("config", "admin_socket", "state_dir")
"""The flags that determine the path of the running node's admin socket."""


def socket_options(command: _Command) -> _Command:
    """Add the flags that select the running node's admin socket, and pass its path as `socket`."""

    @setting_options("admin_socket", "state_dir")
    @wraps(command)
    def with_socket(**arguments: object) -> None:
        flags = {name: arguments.pop(name) for name in SOCKET_FLAGS}
        command(socket=node_socket(flags), **arguments)

    return with_socket


def admin_options(command: _Command) -> _Command:
    """Like `socket_options`, and add `--json`."""
    return socket_options(json_option(command))


def node_socket(flags: Mapping[str, object], file: SettingsFile | None = None) -> Path:
    values = load_settings(flags, file=file)
    return admin_socket_path(values["admin_socket"], values["state_dir"])


def key_argument(text: str) -> str:
    """Normalize an image name or digest from the command line, or raise `click.BadParameter`."""
    try:
        return str(parse_key(without_transport(text)))
    except (InvalidDigestError, InvalidReferenceError) as exc:
        raise click.BadParameter(f"{exc}: give an image such as nginx:1.27, or a digest sha256:...") from exc


def reference_argument(text: str) -> Reference:
    """Parse an IMAGE argument, or raise `click.BadParameter`."""
    try:
        return Reference.parse(without_transport(text))
    except InvalidReferenceError as exc:
        raise click.BadParameter(f"{exc}: use a name such as nginx:1.27 or ghcr.io/team/app:v1") from exc
