"""`spegel-gossip cleanup wait`: wait until the uninstall hook has finished on every node.

Each clean-up pod accepts connections once it is done, and a headless Service lists the pods.
A DNS response holds at most about 4,090 IPv4 or 2,340 IPv6 addresses, so in a larger cluster
each response is a different subset. Progress is therefore accumulated across responses.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress

import click

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.config.values import SeedAddress, named
from spegel_gossip.errors import ConfigError, SpegelGossipError

QUIET_ROUNDS = 3
"""Number of consecutive DNS lookups that must find no unfinished node before `cleanup wait` succeeds.

One lookup is not enough, because more cleanup pods may still be starting.
"""

ROUND_INTERVAL = 2.0
CONNECT_TIMEOUT = 1.0
MAX_CONNECTIONS = 128
MAX_NAMED_NODES = 10


class NotCleanedError(SpegelGossipError):
    """Some nodes did not finish their cleanup before the timeout."""


@click.command("wait")
@click.option(
    "--nodes",
    metavar="NAME:PORT",
    required=True,
    help="A DNS name that resolves to all nodes, and the port that `cleanup node` listens on.",
)
@click.option(
    "--timeout",
    type=Duration(min=1),
    default="120s",
    show_default=True,
    metavar="DURATION",
    help="How long to wait for all nodes to finish their cleanup before failing.",
)
@click.option(
    "--lenient",
    is_flag=True,
    envvar="SPEGEL_GOSSIP_CLEANUP_LENIENT",
    help="After the timeout, name the unfinished nodes but exit with 0.",
)
def cleanup_wait(nodes: str, timeout: float, lenient: bool) -> None:
    """Wait until `cleanup node` has finished on every node that a DNS name resolves to."""
    service = named("--nodes", SeedAddress.parse, nodes)
    if service.port is None:
        raise ConfigError(f"--nodes: {nodes!r} has no port: write NAME:PORT")
    resolve, is_cleaned = partial(_resolve, service.host), partial(_accepts, port=service.port)
    try:
        print_line(f"{len(wait_for_nodes(resolve, is_cleaned, timeout))} nodes are cleaned")
    except NotCleanedError as exc:
        if not lenient:
            raise
        print_line(f"warning: {exc}", err=True)


def wait_for_nodes(
    resolve: Callable[[], Collection[str]], is_cleaned: Callable[[str], bool], timeout: float
) -> set[str]:
    """Wait until every node that `resolve` returns has been cleaned, and return the cleaned nodes.

    Raises:
        NotCleanedError: cleanup did not finish within `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    cleaned: set[str] = set()
    quiet_rounds = 0
    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        while True:
            listed = set(resolve())
            pending = list(listed - cleaned)
            cleaned.update(compress(pending, pool.map(is_cleaned, pending)))
            quiet_rounds = quiet_rounds + 1 if listed and not pending else 0
            if quiet_rounds == QUIET_ROUNDS:
                return cleaned
            if not quiet_rounds and time.monotonic() > deadline:
                raise NotCleanedError(
                    f"clean-up is incomplete after {timeout:g} s ({_describe_delay(listed, cleaned)}): "
                    "raise the timeout, or run `hosts remove` on the remaining nodes"
                )
            time.sleep(ROUND_INTERVAL)  # noqa: TID251 - this command has no event loop


def _describe_delay(listed: set[str], cleaned: set[str]) -> str:
    if pending := sorted(listed - cleaned):
        return f"{len(pending)} pending, including {', '.join(pending[:MAX_NAMED_NODES])}"
    return "cleanup pods are still starting" if listed else "the name in --nodes does not resolve"


def _resolve(host: str) -> set[str]:
    try:
        return {str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except OSError:
        return set()


def _accepts(host: str, *, port: int) -> bool:
    try:
        socket.create_connection((host, port), timeout=CONNECT_TIMEOUT).close()
    except OSError:
        return False
    return True
