"""`spegel-gossip untaint`: removes a new Kubernetes node's startup taint once its mirror is ready."""

import os
import random
import signal
import sys
import time
from typing import NoReturn

import click

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.cli.settings import load_settings, setting_options
from spegel_gossip.config import STARTUP_TAINT_TIMEOUT
from spegel_gossip.kube.taint_sidecar import (
    keep_removed,
    remove_with_retries,
    wait_for_mirror,
    wait_for_warm_images,
)
lazy from spegel_gossip.kube.taints import StartupTaint

DEFAULT_TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/spegel-gossip"
"""The default taint key. Its prefix tells the Cluster Autoscaler that the node is still starting."""

taint_option = click.option(
    "--taint",
    metavar="KEY",
    default=DEFAULT_TAINT,
    show_default=True,
    help="Key of the node taint to remove.",
)


@click.command("untaint")
@setting_options("node_name", "status_listen")
@taint_option
@click.option(
    "--timeout",
    type=Duration(min=1),
    default=f"{STARTUP_TAINT_TIMEOUT:g}s",
    show_default=True,
    metavar="DURATION",
    help="Remove the taint after this long even if the mirror is not ready.",
)
@click.option(
    "--wait-for-warm",
    is_flag=True,
    help="Keep the taint until the mirror has unpacked the images that `run --warm` selects, or until the "
    "timeout.",
)
@click.option(
    "--keep-running",
    is_flag=True,
    help="Until the timeout, remove the taint again if an autoscaler puts it back. After the timeout, sleep "
    "instead of exiting, because a DaemonSet restarts containers that exit.",
)
def untaint(taint: str, timeout: float, wait_for_warm: bool, keep_running: bool, **flags: object) -> None:
    """Remove this Kubernetes node's startup taint once its mirror is ready.

    The startup taint keeps pods off a new node. Your node pool or the chart's admission policy adds it. The
    chart runs this command as a sidecar of the mirror.
    """
    deadline = time.monotonic() + timeout
    # PID 1 of a container ignores signals that have no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    settings = load_settings(flags)

    node = settings["node_name"]
    startup_taint = StartupTaint(taint)
    if not wait_for_mirror(settings["status_listen"], deadline):
        print_line(f"the mirror is not ready after {timeout:g} s: check its log, or run `doctor`", err=True)
    elif wait_for_warm and not wait_for_warm_images(settings["status_listen"], deadline):
        print_line(
            f"images are still being warmed after {timeout:g} s: raise --timeout to wait longer", err=True
        )
    rng = random.Random()
    was_tainted = remove_with_retries(startup_taint, node, rng, print_line)
    print_line(f"removed taint {taint} from {node}" if was_tainted else f"{node} has no taint {taint}")
    if keep_running:
        keep_removed(startup_taint, node, deadline, rng, print_line)
        _sleep_until_terminated()


def _sleep_until_terminated() -> NoReturn:
    """Sleep until SIGTERM. To save memory, first replace this process with a bare Python interpreter."""
    sys.stdout.flush()
    # The signal mask survives exec, so a SIGTERM that arrives meanwhile stays pending.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    program = "import signal; signal.sigwait([signal.SIGTERM])"
    os.execv(sys.executable, [sys.executable, "-I", "-S", "-c", program])  # noqa: S606 - our own interpreter
