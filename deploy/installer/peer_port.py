"""The first step of an upgrade that moves the peer port: one node moves, and others must reach it there.

A mirror is ready even behind a firewall, so Kubernetes alone would replace every mirror.
"""

import copy
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from itertools import cycle, islice
from typing import Any

import click

from installer import Manifest, Pod, step
from installer.cluster import Cluster
from installer.nodes import is_ready, unready_names
from installer.pods import MIRROR_SELECTOR, POLL_INTERVAL, node_of
from installer.rollout import follow_rollout, roll_out
from kubectl_spegel_gossip.releases import CONTAINER, mirror_container
from kubectl_spegel_gossip.session import PYTHON

MARKER = "spegel-gossip/held"
"""An annotation that marks the release's update strategy as temporary, in case the installer stops early."""

MAX_CONNECTIONS = 3
"""Attempts to connect, each from another node if possible. At the limit, the port counts as closed."""

_CONNECT = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=5).close()
except OSError as exc:
    print(exc)
"""


def is_held(values: Mapping[str, Any]) -> bool:
    return MARKER in (values.get("daemonsetAnnotations") or {})


def without_hold(values: dict[str, Any]) -> dict[str, Any]:
    """Return a release's values without those that keep the other nodes from following the first."""
    if is_held(values):
        values = copy.deepcopy(values)
        del values["daemonsetAnnotations"][MARKER]
        values.get("updateStrategy", {}).pop("type", None)
    return values


def try_new_port(
    cluster: Cluster, chart: Sequence[str], daemonset: Manifest, timeout: float, *, stranded: Collection[str]
) -> None:
    """If `daemonset` moves the peer port, raise an error unless a node can be reached at the new port."""
    port = _peer_port(daemonset["spec"]["template"])
    pods = _working_mirrors(cluster, stranded)
    staying = [pod for pod in pods if _peer_port(pod) != port]
    if not staying or len(pods) < 2 or daemonset["spec"]["updateStrategy"].get("type") == "OnDelete":
        return
    if staying == pods:
        node = node_of(pods[-1])
        step(f"the peer port moves to {port}, so trying it on {node} first")
        hold = [
            "--set-string=updateStrategy.type=OnDelete",
            f"--set-string=daemonsetAnnotations.{MARKER}={node}",
        ]
        roll_out(cluster, [*chart, *hold, f"--description=Only on {node}"], timeout, stranded=stranded)
        cluster.kubectl("delete", "pod", pods[-1]["metadata"]["name"], "--ignore-not-found")
        follow_rollout(cluster, timeout, stranded=stranded)
        pods = _working_mirrors(cluster, stranded)
    moved = next((pod for pod in pods if _peer_port(pod) == port), None)
    if moved and (error := _connection_error(cluster, [pod for pod in pods if pod is not moved], moved)):
        raise click.ClickException(
            f"other nodes cannot reach {node_of(moved)} at the new peer port {port} ({error}), so no further "
            "node was upgraded.\n"
            f"Allow UDP and TCP port {port} between all nodes, and run the installer again.\n"
            f"To keep the old port instead, add --set service.router.port={_peer_port(staying[0])}."
        )


def _working_mirrors(cluster: Cluster, stranded: Collection[str]) -> list[Pod]:
    if not (pods := cluster.items("pods", MIRROR_SELECTOR)):
        return []
    left_out = {*unready_names(cluster.items("nodes")), *stranded}
    return [pod for pod in pods if is_ready(pod) and node_of(pod) not in left_out]


def _peer_port(pod: Pod) -> int:
    ports = mirror_container(pod["spec"])["ports"]
    return next(int(one["containerPort"]) for one in ports if one["name"].startswith("peers-"))


def _connection_error(cluster: Cluster, sources: Sequence[Pod], target: Pod) -> str:
    """Return why no source can connect to the target. A source that cannot run the test shows nothing."""
    address = target["status"]["podIP"], str(_peer_port(target))
    error = ""
    for source in islice(cycle(sources), MAX_CONNECTIONS):
        where = cluster.kubectl_argv("exec", source["metadata"]["name"], f"--container={CONTAINER}")
        argv = [*where, "--", PYTHON, "-ISc", _CONNECT, *address]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
        if done.returncode == 0:
            if not done.stdout:
                return ""
            error = f"from {node_of(source)}: {done.stdout.strip()}"
        time.sleep(POLL_INTERVAL)  # noqa: TID251 - the installer has no event loop
    return error
