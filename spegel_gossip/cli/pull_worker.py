"""Runs `pull` as a subprocess of `LayoutPuller`, with an exit status that identifies the kind of failure."""

import sys

from spegel_gossip.cli.output import print_line
from spegel_gossip.cli.pull_push import pull
from spegel_gossip.client.errors import DeniedError, NotThereError
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.stores.layout.puller import EXIT_UNAUTHORISED, EXIT_UNKNOWN_IMAGE


def main() -> None:
    try:
        pull.main()
    except (SpegelGossipError, OSError) as exc:
        print_line(" ".join(str(exc).split()), err=True)
        sys.exit(_exit_status(exc))


def _exit_status(error: Exception) -> int:
    match error:
        case DeniedError():
            return EXIT_UNAUTHORISED
        case NotThereError():
            return EXIT_UNKNOWN_IMAGE
        case _:
            return 1
