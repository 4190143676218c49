"""The installer's last step: the mirrors check the cluster, and the user learns how to do that."""

import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

import click

from installer import RELEASE, ROOT, Node, Pod, step
from installer.cluster import Cluster
from installer.nodes import is_ready, unready_names
from installer.pods import MIRROR_SELECTOR, doctor, node_of
from spegel_gossip.cli.output import print_line

CHECK_TIMEOUT = 45.0
"""Seconds to keep retrying a failed `helm test`.

New pods find their peers by DNS, which caches for up to 30 s.
"""


def check_release(cluster: Cluster) -> None:
    """Run `helm test` until it passes or the timeout expires, and print the last report."""
    argv = cluster.helm_argv("test", RELEASE)
    deadline = time.monotonic() + CHECK_TIMEOUT
    while True:
        done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
        has_passed = done.returncode == 0 or _is_excused(cluster)
        if has_passed or time.monotonic() > deadline:
            break
    if not has_passed:
        sys.stderr.write(done.stderr)
    pod = f"--selector=app.kubernetes.io/instance={RELEASE},app.kubernetes.io/component=test"
    cluster.kubectl("logs", pod, "--tail=-1", remedy="check the test pod's events", capture=False)
    cluster.kubectl("delete", "pod", pod)
    if not has_passed:
        raise click.ClickException("the chart is installed, but a check failed: fix it and run this again")
    if done.returncode:
        step("the checks fail only for nodes that are not ready")


def print_next_steps(context: str | None) -> None:
    """Introduce the kubectl plugin. `context` is the one that the user chose, if any."""
    if not shutil.which("kubectl-spegel_gossip"):
        print_line("Install the kubectl plugin, with pipx or `uv tool`:")
        print_line(f"  {shlex.join(['pipx', 'install', str(ROOT / 'plugin')])}")
    print_line("Look at the mirror:")
    flag = f" --context {shlex.quote(context)}" if context else ""
    for command, purpose in (
        ("doctor", "check every node"),
        ("dashboard", "open the status page"),
        ("why POD", "see where a pod's images came from"),
    ):
        print_line(f"  kubectl spegel-gossip {command + flag:<{len('dashboard' + flag)}}    # {purpose}")


def _is_excused(cluster: Cluster) -> bool:
    nodes, pods = cluster.items("nodes"), cluster.items("pods", MIRROR_SELECTOR)
    asked = next(filter(is_ready, pods), None)
    if asked is None or not unready_names(nodes):
        return False
    report = doctor(cluster, asked, "--cluster", "--pull")
    return bool(report) and fails_only_on_unready_nodes(report, nodes, pods)


def fails_only_on_unready_nodes(
    report: Mapping[str, Any], nodes: Sequence[Node], pods: Sequence[Pod]
) -> bool:
    """Judge a report of `doctor --cluster`, which knows a node that never joined only by its address."""
    unready = unready_names(nodes)
    down = [pod for pod in pods if node_of(pod) in unready]
    excused = unready | {one["ip"] for pod in down for one in pod["status"].get("podIPs", [])}
    # A pod that never started has no address, but an earlier mirror may have saved its node's.
    excused |= {
        one["address"] for node in nodes if not is_ready(node) for one in node["status"].get("addresses", [])
    }
    # The only mirror that is left takes itself to be cut off.
    is_alone = len(pods) - len(down) == 1
    return all(
        name in excused or name.rpartition(":")[0].strip("[]") in excused
        for finding in report["findings"]
        if finding["level"] == "fail" and not (is_alone and finding["check"] in {"members", "seeds"})
        for name in finding["about"] or finding["nodes"]
    )
