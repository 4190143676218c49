"""The command `purge`, which makes the cluster forget a tag."""

from pathlib import Path

import click

from spegel_gossip.cli.admin_options import admin_options, key_argument
from spegel_gossip.cli.output import (
    print_json,
    print_line,
)
from spegel_gossip.diagnostics.admin.client import admin_post
from spegel_gossip.diagnostics.admin.shapes import (
    PurgeShape,
)


@click.command("purge")
@click.argument("tag", metavar="TAG")
@admin_options
def purge(tag: str, as_json: bool, socket: Path) -> None:
    """Make all mirrors forget which image TAG (a name such as `nginx:1.27`) points to.

    The next pull of TAG asks the registry. Unreachable nodes receive the purge if they return within 24
    hours. Images are not deleted, and are still served by digest.
    """
    response: PurgeShape = admin_post(socket, "/purge", {"tag": key_argument(tag)})
    if as_json:
        print_json(response)
        return
    print_line(f"{response['tag']} purged: {response['told']} of {response['members']} members acknowledged")
    if response["told"] < response["members"]:
        print_line(
            "the other members receive the purge once they are reachable; "
            "`spegel-gossip members` shows their states"
        )
