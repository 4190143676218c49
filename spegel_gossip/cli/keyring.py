"""`spegel-gossip keyring`: the secrets that make a cluster, made and replaced."""

from __future__ import annotations

from pathlib import Path
from typing import BinaryIO

import click

from spegel_gossip.cli.inspect import ask, inspecting, tell
from spegel_gossip.cli.output import print_json, print_table, say
from spegel_gossip.diagnostics.admin.shapes import KeyringShape
from spegel_gossip.errors import ConfigError
from spegel_gossip.net.wire.keyring import new_key
from spegel_gossip.util.durable import write_new_file
from spegel_gossip.util.textfiles import TextFileError, decode_text

_MAX_KEY_TEXT = 4096


@click.group("keyring")
def keyring() -> None:
    """Make cluster keys, and replace them.

    A keyring is a file of keys, one a line, the same on every node: the first
    encrypts, all decrypt. To replace a key, add the new one on every node, then use
    it on every node, then remove the old one; never two of these at once.
    """


@keyring.command("new")
@click.option(
    "--output", metavar="FILE", help="Write it to a new file, for its owner only, not to the terminal."
)
def new(output: str | None) -> None:
    """Make a key and print it."""
    if output is None:
        say(new_key())
        return
    path = Path(output)
    try:
        write_new_file(path, f"{new_key()}\n".encode())
    except FileExistsError as exc:
        # It may be the key of a running cluster.
        raise ConfigError(f"--output: {path} exists: give the name of a new file") from exc
    except OSError as exc:
        raise ConfigError(f"--output: cannot write {path} ({exc.strerror}): give another file") from exc


@keyring.command("list")
@inspecting
def show(as_json: bool, **flags: object) -> None:
    """Show the keys of the running node by their fingerprints."""
    _print(ask(flags, "/keyring"), as_json=as_json)


@keyring.command("add")
@click.argument("file", type=click.File("rb"))
@inspecting
def add(file: BinaryIO, as_json: bool, **flags: object) -> None:
    """Have the running node decrypt with the key in FILE; `-` reads it from standard input."""
    # Never an argument: those are in the process list and in the shell's history.
    try:
        key = decode_text(file.read(_MAX_KEY_TEXT))
    except TextFileError as exc:
        raise click.BadParameter(f"{file.name} {exc}", param_hint="FILE") from exc
    _print(tell(flags, "/keyring/add", {"key": key}), as_json=as_json)


@keyring.command("use")
@click.argument("fingerprint")
@inspecting
def use(fingerprint: str, as_json: bool, **flags: object) -> None:
    """Have the running node encrypt with a key that it has."""
    _print(tell(flags, "/keyring/use", {"fingerprint": fingerprint}), as_json=as_json)


@keyring.command("remove")
@click.argument("fingerprint")
@inspecting
def remove(fingerprint: str, as_json: bool, **flags: object) -> None:
    """Have the running node forget a key that encrypts no more."""
    _print(tell(flags, "/keyring/remove", {"fingerprint": fingerprint}), as_json=as_json)


def _print(answer: KeyringShape, *, as_json: bool) -> None:
    if as_json:
        print_json(answer)
        return
    print_table(
        ("FINGERPRINT", "USE"),
        [(key["fingerprint"], "encrypts" if key["encrypts"] else "decrypts") for key in answer["keys"]],
    )
