"""Waits until the uninstall hook has finished on every node. Every call blocks.

Each clean-up pod accepts connections once it is done, and a headless Service lists the pods.
A DNS response holds at most about 4,090 IPv4 or 2,340 IPv6 addresses, so in a larger cluster
each response is a different subset. Progress is therefore accumulated across responses.

A pod on a node that is down has no address, so only the API server knows of it.
"""

import socket
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import compress

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.kube.cleanup_quota import RefusedPods
from spegel_gossip.kube.output import PrintLine
from spegel_gossip.util.findings import format_count
lazy from spegel_gossip.kube.cleanup_pods import CleanupPod, list_cleanup_pods

QUIET_ROUNDS = 3
"""Number of consecutive DNS lookups that must find no unfinished node before `cleanup wait` succeeds.

One lookup is not enough, because more cleanup pods may still be starting.
"""

ROUND_INTERVAL = 2.0
CONNECT_TIMEOUT = 1.0
MAX_CONNECTIONS = 128
MAX_NAMED_NODES = 10

_UNRESOLVED = "the name in --nodes does not resolve; in the chart, clusterDomain sets its domain"


class NotCleanedError(SpegelGossipError):
    """Some nodes did not finish their cleanup. `nodes` has their names, if they are known."""

    def __init__(self, message: str, nodes: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.nodes = nodes


def wait_for_nodes(
    resolve: Callable[[], Collection[str]],
    is_cleaned: Callable[[str], bool],
    timeout: float,
    report: PrintLine,
    *,
    list_pods: Callable[[], Sequence[CleanupPod]] = list,
    find_refused: Callable[[Sequence[CleanupPod]], RefusedPods | None] = lambda _pods: None,
    make_room: Callable[[], None] = lambda: None,
) -> set[str]:
    """Wait until every node that is up has been cleaned, and return the addresses of the cleaned nodes.

    `make_room` gives up this pod, so that a quota admits the last node's pod (`cleanup_quota.py`).

    Raises:
        NotCleanedError: a node is down or has no pod, or cleanup did not finish within `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    cleaned: set[str] = set()
    unfinished: list[CleanupPod] = []
    refused: RefusedPods | None = None
    quiet_rounds = 0
    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        while True:
            listed = set(resolve())
            pending = list(listed - cleaned)
            cleaned.update(compress(pending, pool.map(is_cleaned, pending)))
            if listed and not pending:
                quiet_rounds += 1
            else:
                quiet_rounds = 0
            is_quiet = quiet_rounds == QUIET_ROUNDS
            is_late = not quiet_rounds and time.monotonic() > deadline
            if is_quiet or is_late:
                pods = list_pods()
                unfinished = [pod for pod in pods if pod.addresses.isdisjoint(cleaned)]
                # If the API server is unreachable, a second request would only delay the uninstall.
                refused = find_refused(pods) if pods or is_late else None
                # DNS does not list a pod that is still pulling its image. A refused pod may get the quota of
                # a mirror that is still stopping.
                if time.monotonic() > deadline or not (refused or any(pod.is_started for pod in unfinished)):
                    break
                if refused and refused.would_fit_without_job:
                    make_room()
                quiet_rounds = 0
            time.sleep(ROUND_INTERVAL)  # noqa: TID251 - this command has no event loop
    report("1 node is cleaned" if len(cleaned) == 1 else f"{len(cleaned)} nodes are cleaned")
    if not (cleaned or listed) and any(pod.addresses for pod in unfinished):
        report(f"warning: the nodes below may be clean, but could not be asked: {_UNRESOLVED}", err=True)
    if unfinished or refused:
        raise _not_cleaned(sorted(pod.node for pod in unfinished), refused)
    if not is_quiet:
        raise NotCleanedError(
            f"clean-up is incomplete after {timeout:g} s ({_describe_delay(listed, cleaned)}): "
            "raise the timeout, or run `hosts remove` on the remaining nodes"
        )
    return cleaned


def _not_cleaned(names: Sequence[str], refused: RefusedPods | None) -> NotCleanedError:
    nodes = list(names)
    if refused:
        reason = refused.reason or "a quota or a policy may have refused it"
        nodes.append(
            f"{format_count(refused.count, 'node')} without a cleanup pod ({reason}); "
            "change that quota or policy, install the chart again, and then uninstall it"
        )
    return NotCleanedError(f"not cleaned, so hosts.toml may still name the mirror: {', '.join(nodes)}", names)


def _describe_delay(listed: set[str], cleaned: set[str]) -> str:
    if pending := sorted(listed - cleaned):
        return f"{len(pending)} pending, including {', '.join(pending[:MAX_NAMED_NODES])}"
    return "cleanup pods are still starting" if listed else _UNRESOLVED


def list_pods_or_warn(namespace: str, selector: str, report: PrintLine) -> list[CleanupPod]:
    try:
        return list_cleanup_pods(namespace, selector)
    except SpegelGossipError as exc:
        report(f"warning: cannot tell whether a node is down, and so not cleaned: {exc}", err=True)
        return []


def resolve_pods(host: str) -> set[str]:
    try:
        return {str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except OSError:
        return set()


def is_listening(host: str, *, port: int) -> bool:
    try:
        socket.create_connection((host, port), timeout=CONNECT_TIMEOUT).close()
    except OSError:
        return False
    return True
