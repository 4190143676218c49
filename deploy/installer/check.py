"""The installer's last step: the mirrors check the cluster, and the user learns how to do that."""

import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import click
import yaml

from installer import RELEASE, ROOT, Node, Pod, step
from installer.admission import TEST_CONTAINER, helm_test_obstacle, print_admission_warnings, submit
from installer.cluster import Cluster, run
from installer.nodes import is_ready
from installer.pods import MIRROR_SELECTOR, doctor, doctor_argv, node_of
from spegel_gossip.cli.output import print_line

CHECK_TIMEOUT = 45.0
"""Seconds to keep retrying a failed `helm test`.

New pods find their peers by DNS, which caches for up to 30 s.
"""


def check_release(cluster: Cluster, *, stranded: Collection[str] = ()) -> None:
    """Run `helm test` until it passes or the timeout expires, and print the last report.

    If the cluster's policies keep the test's pod from finishing, a mirror's pod runs the same checks. So
    it does if that pod might land on one of the `stranded` nodes, which cannot get the image.
    """
    pods = cluster.items("pods", MIRROR_SELECTOR)
    obstacle = _test_pod_obstacle(cluster)
    asked = next(filter(is_ready, pods), None) if obstacle or stranded else None
    argv = doctor_argv(cluster, asked, "--cluster", "--pull") if asked else cluster.helm_argv("test", RELEASE)
    deadline = time.monotonic() + CHECK_TIMEOUT
    established = {node["metadata"]["name"] for node in cluster.items("nodes") if is_ready(node)}
    established.difference_update(stranded)
    while True:
        done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
        has_passed = done.returncode == 0 or _is_excused(cluster, established)
        if has_passed or time.monotonic() > deadline:
            break
    if not has_passed:
        sys.stderr.write(done.stderr)
    if asked:
        sys.stdout.write(done.stdout)
        if obstacle:
            print_line(f"warning: {obstacle}", err=True)
    else:
        _print_test_log(cluster)
    print_admission_warnings(pods, next(iter(cluster.items("daemonsets", MIRROR_SELECTOR)), None))
    if not has_passed:
        raise click.ClickException("the chart is installed, but a check failed: fix it and run this again")
    if done.returncode:
        step("the checks fail only for nodes that are not ready, lack the image, or have only just joined")


def _test_pod_obstacle(cluster: Cluster) -> str:
    hooks = run(*cluster.helm_argv("get", "hooks", RELEASE), remedy="check your kubeconfig", capture=True)
    pod = next(one for one in yaml.safe_load_all(hooks) if one and one["kind"] == "Pod")
    return helm_test_obstacle(submit(cluster, pod))


def _print_test_log(cluster: Cluster) -> None:
    pod = f"--selector=app.kubernetes.io/instance={RELEASE},app.kubernetes.io/component=test"
    options = f"--container={TEST_CONTAINER}", "--tail=-1"
    cluster.kubectl("logs", pod, *options, remedy="check the test pod's events", capture=False)
    cluster.kubectl("delete", "pod", pod)


def print_next_steps(context: str | None) -> None:
    """Introduce the kubectl plugin. `context` is the one that the user chose, if any."""
    if not shutil.which("kubectl-spegel_gossip"):
        print_line("Install the kubectl plugin, with pipx or `uv tool`:")
        print_line(f"  pipx install --python python3 {shlex.quote(str(ROOT / 'plugin'))}")
    flag = f" --context {shlex.quote(context)}" if context else ""
    for purpose, command in (
        ("Check every node:", "doctor"),
        ("Open the status page:", "dashboard"),
        ("See where a pod's images came from:", "why POD"),
    ):
        print_line(purpose)
        print_line(f"  kubectl spegel-gossip {command}{flag}")


def _is_excused(cluster: Cluster, established: Collection[str]) -> bool:
    """`established` are the nodes that were ready when the check began. Only they must pass it."""
    pods = [pod for pod in cluster.items("pods", MIRROR_SELECTOR) if node_of(pod) in established]
    asked = next(filter(is_ready, pods), None)
    report = doctor(cluster, asked, "--cluster", "--pull") if asked else {}
    # Listed after the report, which can name a node that has joined in the meantime.
    nodes = cluster.items("nodes")
    left_out = [node for node in nodes if not (is_ready(node) and node["metadata"]["name"] in established)]
    return bool(report and left_out) and fails_only_on(
        report, left_out, cluster.items("pods", MIRROR_SELECTOR)
    )


def fails_only_on(report: Mapping[str, Any], nodes: Sequence[Node], pods: Sequence[Pod]) -> bool:
    """Judge a report of `doctor --cluster`, which knows a node that never joined only by its address."""
    names = {node["metadata"]["name"] for node in nodes}
    down = [pod for pod in pods if node_of(pod) in names]
    excused = names | {one["ip"] for pod in down for one in pod["status"].get("podIPs", [])}
    # A pod that never started has no address, but an earlier mirror may have saved its node's.
    excused |= {one["address"] for node in nodes for one in node["status"].get("addresses", [])}
    # The only mirror that is left takes itself to be cut off.
    is_alone = len(pods) - len(down) == 1
    return all(
        name in excused or name.rpartition(":")[0].strip("[]") in excused
        for finding in report["findings"]
        if finding["level"] == "fail" and not (is_alone and finding["check"] in {"members", "seeds"})
        if not names.issuperset(finding["nodes"])
        for name in finding["about"] or finding["nodes"]
    )
