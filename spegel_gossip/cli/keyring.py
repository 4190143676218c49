"""`spegel-gossip keyring`: generates and rotates cluster keys."""

from pathlib import Path
from typing import BinaryIO

import click

from spegel_gossip.cli.admin_options import admin_options
from spegel_gossip.cli.output import print_json, print_line, print_table
from spegel_gossip.diagnostics.admin.client import admin_get, admin_post
from spegel_gossip.diagnostics.admin.shapes import KeyringShape
from spegel_gossip.errors import ConfigError
from spegel_gossip.net.wire.keyring import new_key
from spegel_gossip.util.durable import write_new_file
from spegel_gossip.util.textfiles import TextFileError, decode_text

_MAX_KEY_TEXT = 4096


@click.group("keyring")
def keyring() -> None:
    """Generate and rotate cluster keys.

    A keyring is a file with one key per line, identical on every node. The first key encrypts, and all keys
    decrypt. To rotate, `add` the new key, `use` it, then `remove` the old one. Finish each step on every node
    before starting the next.
    """


@keyring.command("new")
@click.option(
    "--output", metavar="FILE", help="Write the key to a new file with mode 0600 instead of printing it."
)
def new(output: str | None) -> None:
    """Generate a key and print it."""
    if output is None:
        print_line(new_key())
        return
    path = Path(output)
    try:
        write_new_file(path, f"{new_key()}\n".encode())
    except FileExistsError as exc:
        # Never overwrite the file: it may hold the key of a running cluster.
        raise ConfigError(f"--output: {path} exists: choose a new file name") from exc
    except OSError as exc:
        raise ConfigError(f"--output: cannot write {path} ({exc.strerror}): choose another path") from exc


@keyring.command("list")
@admin_options
def show(as_json: bool, socket: Path) -> None:
    """List the fingerprints of the running mirror's keys."""
    _print(admin_get(socket, "/keyring"), as_json=as_json)


@keyring.command("add")
@click.argument("file", type=click.File("rb"))
@admin_options
def add(file: BinaryIO, as_json: bool, socket: Path) -> None:
    """Make the running mirror accept traffic that is encrypted with the key in FILE.

    Use `-` for standard input.
    """
    # The key is not an argument, because it would show in the process list and the shell history.
    try:
        key = decode_text(file.read(_MAX_KEY_TEXT), name=getattr(file, "name", "the input"))
    except TextFileError as exc:
        raise click.BadParameter(str(exc), param_hint="FILE") from exc
    _print(admin_post(socket, "/keyring/add", {"key": key}), as_json=as_json)


@keyring.command("use")
@click.argument("fingerprint")
@admin_options
def use(fingerprint: str, as_json: bool, socket: Path) -> None:
    """Make the running mirror encrypt with the key FINGERPRINT."""
    _print(admin_post(socket, "/keyring/use", {"fingerprint": fingerprint}), as_json=as_json)


@keyring.command("remove")
@click.argument("fingerprint")
@admin_options
def remove(fingerprint: str, as_json: bool, socket: Path) -> None:
    """Remove the key FINGERPRINT from the running mirror. It must not be the encryption key."""
    _print(admin_post(socket, "/keyring/remove", {"fingerprint": fingerprint}), as_json=as_json)


def _print(response: KeyringShape, *, as_json: bool) -> None:
    if as_json:
        print_json(response)
        return
    print_table(
        ("FINGERPRINT", "USE"),
        [(key["fingerprint"], "encrypts" if key["encrypts"] else "decrypts") for key in response["keys"]],
    )
