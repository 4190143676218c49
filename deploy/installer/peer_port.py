"""The first step of an upgrade that moves the peer port: one node moves, and the port must prove open.

A mirror is ready even behind a firewall, so Kubernetes alone would replace every mirror.
"""

import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from itertools import cycle, islice
from subprocess import DEVNULL, PIPE

import click

from installer import Manifest, Pod, step
from installer.cluster import Cluster
from installer.nodes import is_ready, unready_names
from installer.pods import MIRROR_SELECTOR, POLL_INTERVAL, node_of
from installer.rollout import follow_rollout, roll_out
from installer.temporary import HOLD
from kubectl_spegel_gossip.releases import CONTAINER, mirror_container
from kubectl_spegel_gossip.session import PYTHON

MAX_ATTEMPTS = 3
"""Tests of each protocol, with different nodes if possible. At the limit, the port counts as closed."""

# Scripts for a mirror's pod, each of which prints its error.
_PRELUDE = """
import socket, sys
address = sys.argv[1], int(sys.argv[2])
udp = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET, socket.SOCK_DGRAM)
"""
_CONNECT = """
try:
    socket.create_connection(address, timeout=5).close()
except OSError as exc:
    print(exc)
"""
_SEND = """
try:
    udp.sendto(b"?", address)
except OSError as exc:
    print(exc)
"""
_RECEIVE = """
udp.bind(address)
print("listening", flush=True)
sys.stdin.read()
udp.settimeout(2)
try:
    udp.recv(1)
except TimeoutError:
    print("nothing has arrived")
"""


def try_new_port(
    cluster: Cluster, chart: Sequence[str], daemonset: Manifest, timeout: float, *, stranded: Collection[str]
) -> None:
    """If `daemonset` moves the peer port, raise an error unless TCP and UDP get through on the new port."""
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
            f"--set-string=daemonsetAnnotations.{HOLD}={node}",
        ]
        roll_out(cluster, [*chart, *hold, f"--description=Only on {node}"], timeout, stranded=stranded)
        cluster.kubectl("delete", "pod", pods[-1]["metadata"]["name"], "--ignore-not-found")
        follow_rollout(cluster, timeout, stranded=stranded)
        pods = _working_mirrors(cluster, stranded)
    if not (moved := next((pod for pod in pods if _peer_port(pod) == port), None)):
        return
    others = [pod for pod in pods if _peer_port(pod) != port]
    if error := _error_of(_test_tcp, cluster, others, moved) or _error_of(_test_udp, cluster, others, moved):
        raise click.ClickException(
            f"the new peer port {port} is closed ({error}), so no further node was upgraded.\n"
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


def _error_of(
    test: Callable[[Cluster, Pod, Pod], str | None], cluster: Cluster, others: Sequence[Pod], moved: Pod
) -> str:
    """Return why a test succeeds with none of `others`. Its result is None if a pod could not run it."""
    error = ""
    for other in islice(cycle(others), MAX_ATTEMPTS):
        if (result := test(cluster, other, moved)) == "":
            return ""
        error = result or error
        time.sleep(POLL_INTERVAL)  # noqa: TID251 - the installer has no event loop
    return error


def _test_tcp(cluster: Cluster, other: Pod, moved: Pod) -> str | None:
    error = _run(_script_argv(cluster, other, _CONNECT, moved["status"]["podIP"], _peer_port(moved)))
    return error and f"TCP from {node_of(other)} to {node_of(moved)}: {error}"


def _test_udp(cluster: Cluster, other: Pod, moved: Pod) -> str | None:
    """A mirror ignores a stranger's datagrams, so they go to a node on which the new port is still free."""
    address = other["status"]["podIP"], _peer_port(moved)
    argv = _script_argv(cluster, other, _RECEIVE, *address)
    with subprocess.Popen(argv, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, text=True) as receiver:  # noqa: S603
        is_listening = receiver.stdout and receiver.stdout.readline()
        not_sent = _run(_script_argv(cluster, moved, _SEND, *address)) if is_listening else None
        not_received, _ = receiver.communicate()
    if not_sent is None or receiver.returncode:
        return None
    error = not_sent or not_received.strip()
    return error and f"UDP from {node_of(moved)} to {node_of(other)}: {error}"


def _script_argv(cluster: Cluster, pod: Pod, script: str, host: str, port: int) -> list[str]:
    where = cluster.kubectl_argv("exec", "--stdin", pod["metadata"]["name"], f"--container={CONTAINER}")
    return [*where, "--", PYTHON, "-ISc", _PRELUDE + script, host, str(port)]


def _run(argv: Sequence[str]) -> str | None:
    done = subprocess.run(argv, stdin=DEVNULL, capture_output=True, text=True, check=False)  # noqa: S603
    return None if done.returncode else done.stdout.strip()
