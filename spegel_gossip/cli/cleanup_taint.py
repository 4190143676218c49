"""`spegel-gossip cleanup taint`: the pod that leaves no Node with the taint of `startupTaint.addToNewNodes`.

With `--daemonset`, it is the remover of `membership/discovery/taint_remover.py`. Chart 0.9.0 does not give
that option. Its policy needs no lease, and it has Helm keep this pod, which deletes itself after the policy.
"""

from __future__ import annotations

import signal
import sys
import time
from typing import TYPE_CHECKING

import click

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.cli.untaint import taint_option
from spegel_gossip.config import STARTUP_TAINT_TIMEOUT
from spegel_gossip.errors import SpegelGossipError

if TYPE_CHECKING:
    from spegel_gossip.membership.discovery.taint_policy import TaintPolicy
    from spegel_gossip.membership.discovery.taints import StartupTaint

POLICY_INTERVAL = 2.0
"""Seconds between checks whether the policy still exists."""

POLICY_LAG = 10.0
"""Seconds for which an API server may still apply a policy that was deleted."""


@click.command("taint")
@taint_option
@click.option("--name", metavar="NAME", required=True, help="The name of the policy that taints new Nodes.")
@click.option("--namespace", metavar="NAME", required=True, help="The namespace of this pod.")
@click.option(
    "--daemonset",
    metavar="NAME",
    envvar="SPEGEL_GOSSIP_CLEANUP_DAEMONSET",
    help="Let the policy taint new Nodes while this DaemonSet asks for it. Without this option, wait until "
    "the policy is deleted, remove the taint everywhere, and delete this pod's Deployment.",
)
@click.option(
    "--timeout",
    type=Duration(min=1),
    default=f"{STARTUP_TAINT_TIMEOUT:g}s",
    show_default=True,
    metavar="DURATION",
    envvar="SPEGEL_GOSSIP_STARTUP_TAINT_TIMEOUT",
    help="With --daemonset, remove the taint from Nodes of this age.",
)
def cleanup_taint(taint: str, name: str, namespace: str, daemonset: str | None, timeout: float) -> None:
    """Remove the taint that the chart's policy adds from overdue Nodes, and from all Nodes at the end."""
    # PID 1 of a container ignores signals that have no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    if daemonset is None:
        _outlast_policy(taint, name, namespace)
        return
    # The Kubernetes client takes a second to import, which `--help` should not wait for.
    from spegel_gossip.membership.discovery.taint_lease import TaintLease
    from spegel_gossip.membership.discovery.taint_remover import TaintRemover
    from spegel_gossip.membership.discovery.taints import StartupTaint

    lease = TaintLease(namespace, name, daemonset=daemonset)
    remover = TaintRemover(lease, StartupTaint(taint, token=lease.token), timeout=timeout, report=print_line)
    try:
        remover.run()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if not remover.stop():
            raise click.ClickException("a node may keep the taint: run `kubectl spegel-gossip doctor`")


def _outlast_policy(taint: str, name: str, namespace: str) -> None:
    from spegel_gossip.membership.discovery.taint_policy import TaintPolicy
    from spegel_gossip.membership.discovery.taints import StartupTaint

    policy, startup_taint = TaintPolicy(namespace, name), StartupTaint(taint)
    print_line(f"waiting until the policy {name} is deleted")
    while True:
        try:
            if remove_unless_bound(policy, startup_taint):
                # This pod is told to stop before it has deleted its role.
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
                policy.delete_remover()
                return
        except SpegelGossipError as exc:
            print_line(f"retrying: {exc}", err=True)
        time.sleep(POLICY_INTERVAL)  # noqa: TID251 - this command has no event loop


def remove_unless_bound(policy: TaintPolicy, taint: StartupTaint) -> bool:
    """Remove the taint from all Nodes if the policy is gone, and return whether it has stayed away.

    Raises:
        SpegelGossipError: a request failed, so a Node may still have the taint.
    """
    if policy.is_bound():
        return False
    deadline = time.monotonic() + POLICY_LAG
    while (remaining := deadline - time.monotonic()) > 0:
        for change in taint.watch(duration=remaining):
            if change.has_taint and taint.remove(change.name):
                print_line(f"removed taint {taint.key} from {change.name}")
        time.sleep(POLICY_INTERVAL)  # noqa: TID251 - a watch may end at once
    return not policy.is_bound()
