"""`spegel-gossip cleanup taint`: leaves no Node tainted when `startupTaint.addToNewNodes` ends.

A node that is just joining has the taint, and the change that deletes the policy may also delete every mirror
that could remove it. A hook cannot help, because a rollback runs only the hooks of the older revision. So the
chart has Helm keep one pod with this command, which deletes itself when its work is done.
"""

from __future__ import annotations

import signal
import sys
import time
from typing import TYPE_CHECKING

import click

from spegel_gossip.cli.output import print_line
from spegel_gossip.cli.untaint import taint_option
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
@click.option(
    "--name",
    metavar="NAME",
    required=True,
    help="The name of the policy's binding, and of this pod's Deployment, ServiceAccount and ClusterRole.",
)
@click.option("--namespace", metavar="NAME", required=True, help="The namespace of this pod.")
def cleanup_taint(taint: str, name: str, namespace: str) -> None:
    """Once the policy that taints new Nodes is gone, remove its taint everywhere, and delete this pod."""
    # PID 1 of a container ignores signals that have no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    # The Kubernetes client takes a second to import, which `--help` should not wait for.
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
