"""`spegel-gossip cleanup wait`: wait until the uninstall hook has finished on every node.

Each clean-up pod accepts connections once it is done, and a headless Service lists the pods.
A DNS response holds at most about 4,090 IPv4 or 2,340 IPv6 addresses, so in a larger cluster
each response is a different subset. Progress is therefore accumulated across responses.

A pod on a node that is down has no address, so only the API server knows of it.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING

import click

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.config.values import SeedAddress, named
from spegel_gossip.errors import ConfigError, SpegelGossipError

if TYPE_CHECKING:
    from spegel_gossip.membership.discovery.cleanup_pods import CleanupPod

QUIET_ROUNDS = 3
"""Number of consecutive DNS lookups that must find no unfinished node before `cleanup wait` succeeds.

One lookup is not enough, because more cleanup pods may still be starting.
"""

ROUND_INTERVAL = 2.0
CONNECT_TIMEOUT = 1.0
MAX_CONNECTIONS = 128
MAX_NAMED_NODES = 10

NODE_PLACEHOLDER = "<node>"


class NotCleanedError(SpegelGossipError):
    """Some nodes did not finish their cleanup. `nodes` has their names, if they are known."""

    def __init__(self, message: str, nodes: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.nodes = nodes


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
    help="Name the unfinished nodes, but exit with 0.",
)
@click.option(
    "--pods",
    metavar="NAMESPACE/SELECTOR",
    envvar="SPEGEL_GOSSIP_CLEANUP_PODS",
    help="The cleanup pods, to find those on nodes that are down. Needs a ServiceAccount that may list them.",
)
@click.option(
    "--remedy",
    metavar="COMMAND",
    envvar="SPEGEL_GOSSIP_CLEANUP_REMEDY",
    default="spegel-gossip cleanup node",
    show_default=True,
    help="With --lenient, the command to suggest for an unfinished node. Its name replaces "
    f"`{NODE_PLACEHOLDER}`.",
)
def cleanup_wait(nodes: str, timeout: float, lenient: bool, pods: str | None, remedy: str) -> None:
    """Wait until `cleanup node` has finished on every node that a DNS name resolves to."""
    service = named("--nodes", SeedAddress.parse, nodes)
    if service.port is None:
        raise ConfigError(f"--nodes: {nodes!r} has no port: write NAME:PORT")
    list_pods = partial(_list_pods, *named("--pods", _parse_pods, pods)) if pods else list
    resolve, is_cleaned = partial(_resolve, service.host), partial(_accepts, port=service.port)
    try:
        wait_for_nodes(resolve, is_cleaned, timeout, list_pods=list_pods)
    except NotCleanedError as exc:
        if not lenient:
            raise
        print_line(f"warning: {exc}", err=True)
        if exc.nodes:
            _print_remedy(exc.nodes, remedy)


def wait_for_nodes(
    resolve: Callable[[], Collection[str]],
    is_cleaned: Callable[[str], bool],
    timeout: float,
    *,
    list_pods: Callable[[], Sequence[CleanupPod]] = list,
) -> set[str]:
    """Wait until every node that is up has been cleaned, and return the addresses of the cleaned nodes.

    Raises:
        NotCleanedError: a node is down, or cleanup did not finish within `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    cleaned: set[str] = set()
    unfinished: list[CleanupPod] = []
    quiet_rounds = 0
    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        while True:
            listed = set(resolve())
            pending = list(listed - cleaned)
            cleaned.update(compress(pending, pool.map(is_cleaned, pending)))
            quiet_rounds = quiet_rounds + 1 if listed and not pending else 0
            is_quiet, is_late = quiet_rounds == QUIET_ROUNDS, not quiet_rounds and time.monotonic() > deadline
            if is_quiet or is_late:
                unfinished = [pod for pod in list_pods() if pod.addresses.isdisjoint(cleaned)]
                # DNS does not list a pod that is still pulling its image.
                if time.monotonic() > deadline or not any(pod.is_started for pod in unfinished):
                    break
                quiet_rounds = 0
            time.sleep(ROUND_INTERVAL)  # noqa: TID251 - this command has no event loop
    print_line(f"{len(cleaned)} nodes are cleaned")
    if names := sorted(pod.node for pod in unfinished):
        raise NotCleanedError(
            f"not cleaned, so hosts.toml may still name the mirror: {', '.join(names)}", names
        )
    if not is_quiet:
        raise NotCleanedError(
            f"clean-up is incomplete after {timeout:g} s ({_describe_delay(listed, cleaned)}): "
            "raise the timeout, or run `hosts remove` on the remaining nodes"
        )
    return cleaned


def _print_remedy(nodes: Sequence[str], remedy: str) -> None:
    first, *others = nodes
    likewise = ", and each of the others with its name in that place" if others else ""
    print_line(f"Once {first} is up, clean it with this command{likewise}:", err=True)
    print_line(f"  {remedy.replace(NODE_PLACEHOLDER, first)}", err=True)
    # The command must not come last, where Helm 4 appends a quotation mark.
    print_line("Until then, pulls work there as they do without the mirror.", err=True)


def _describe_delay(listed: set[str], cleaned: set[str]) -> str:
    if pending := sorted(listed - cleaned):
        return f"{len(pending)} pending, including {', '.join(pending[:MAX_NAMED_NODES])}"
    return "cleanup pods are still starting" if listed else "the name in --nodes does not resolve"


def _parse_pods(text: str) -> tuple[str, str]:
    namespace, _, selector = text.partition("/")
    if not namespace or not selector:
        raise ConfigError(f"{text!r} is not NAMESPACE/SELECTOR: write it as spegel-gossip/app=cleanup")
    return namespace, selector


def _list_pods(namespace: str, selector: str) -> list[CleanupPod]:
    # Imported here because the Kubernetes client is slow to import.
    from spegel_gossip.membership.discovery.cleanup_pods import list_cleanup_pods

    try:
        return list_cleanup_pods(namespace, selector)
    except SpegelGossipError as exc:
        print_line(f"warning: cannot tell whether a node is down, and so not cleaned: {exc}", err=True)
        return []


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
