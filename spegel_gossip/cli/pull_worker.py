"""Runs `pull` as a subprocess of `LayoutPuller`, with an exit status that identifies the kind of failure."""

from __future__ import annotations

import sys

from spegel_gossip.cli.output import print_line
from spegel_gossip.cli.pull_push import pull
from spegel_gossip.client.errors import DeniedError, NotThereError
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.stores.layout.puller import EXIT_UNAUTHORISED, EXIT_UNKNOWN_IMAGE

_EXIT_STATUSES: dict[type, int] = {DeniedError: EXIT_UNAUTHORISED, NotThereError: EXIT_UNKNOWN_IMAGE}


def main() -> None:
    try:
        pull.main()
    except (SpegelGossipError, OSError) as exc:
        print_line(" ".join(str(exc).split()), err=True)
        sys.exit(_EXIT_STATUSES.get(type(exc), 1))
