"""`spegel-gossip cleanup taint`: the pod that leaves no Node with the taint of `startupTaint.addToNewNodes`.

It runs the remover of `kube/taint_remover.py`.
"""

import signal
import sys

import click

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.cli.untaint import taint_option
from spegel_gossip.config import STARTUP_TAINT_TIMEOUT
lazy from spegel_gossip.kube.taint_lease import TaintLease
lazy from spegel_gossip.kube.taint_remover import TaintRemover
lazy from spegel_gossip.kube.taints import StartupTaint


@click.command("taint")
@taint_option
@click.option(
    "--name",
    metavar="NAME",
    required=True,
    help="The name of the MutatingAdmissionPolicy that taints new Nodes.",
)
@click.option("--namespace", metavar="NAME", required=True, help="The namespace in which this command runs.")
@click.option(
    "--daemonset",
    metavar="NAME",
    required=True,
    envvar="SPEGEL_GOSSIP_CLEANUP_DAEMONSET",
    help="The mirror's DaemonSet. The command renews the lease only while this DaemonSet is deployed with "
    "startupTaint.addToNewNodes.",
)
@click.option(
    "--timeout",
    type=Duration(min=1),
    default=f"{STARTUP_TAINT_TIMEOUT:g}s",
    show_default=True,
    metavar="DURATION",
    envvar="SPEGEL_GOSSIP_STARTUP_TAINT_TIMEOUT",
    help="Remove the taint from Nodes that are older than this.",
)
def cleanup_taint(taint: str, name: str, namespace: str, daemonset: str, timeout: float) -> None:
    """Watch for Nodes that still have the startup taint after a timeout, and remove the taint.

    The startup taint keeps pods off a new Node until its mirror is ready. With the chart value
    startupTaint.addToNewNodes, an admission policy adds the taint, and a Deployment runs this command.

    The policy adds the taint only while this command keeps renewing a lease. When the command is stopped, it
    revokes the lease and removes the taint from all Nodes.
    """
    # PID 1 of a container ignores signals that have no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))

    lease = TaintLease(namespace, name, daemonset=daemonset)
    remover = TaintRemover(lease, StartupTaint(taint, token=lease.token), timeout=timeout, report=print_line)
    try:
        remover.run()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if not remover.stop():
            raise click.ClickException("a node may keep the taint: run `kubectl spegel-gossip doctor`")
