"""`spegel-gossip untaint`: removes a new Kubernetes node's startup taint once its mirror is ready.

The chart runs this as a sidecar, so the timeout also applies when the mirror keeps crashing. If the pod
never starts, other nodes remove the taint (`membership/discovery/taint_watcher.py`).
"""

from __future__ import annotations

import http.client
import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, NoReturn

import click

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.cli.settings import load_settings, setting_options
from spegel_gossip.config import STARTUP_TAINT_TIMEOUT
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.swim.address import Address
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.findings import Check, Level

if TYPE_CHECKING:
    from spegel_gossip.membership.discovery.taints import StartupTaint

DEFAULT_TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/spegel-gossip"
"""The default taint key. Its prefix tells the Cluster Autoscaler that the node is still starting."""

POLL_INTERVAL = 0.25
STATUS_TIMEOUT = 1.0
MAX_STATUS_BYTES = 1024 * 1024
MAX_RETRY_INTERVAL = 10.0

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
    help="Also wait, within the timeout, until the mirror has unpacked the images that --warm selects.",
)
@click.option(
    "--keep-running",
    is_flag=True,
    help="Until the timeout, remove the taint again if it returns. Then sleep, because a DaemonSet restarts "
    "containers that exit.",
)
def untaint(taint: str, timeout: float, wait_for_warm: bool, keep_running: bool, **flags: object) -> None:
    """Remove this Kubernetes node's startup taint once its mirror is ready."""
    deadline = time.monotonic() + timeout
    # PID 1 of a container ignores signals that have no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    settings = load_settings(flags)
    # The Kubernetes client takes a second to import, which `--help` should not wait for.
    from spegel_gossip.membership.discovery.taints import StartupTaint

    node = settings["node_name"]
    startup_taint = StartupTaint(taint)
    if not wait_for_mirror(settings["status_listen"], deadline):
        print_line(f"the mirror is not ready after {timeout:g} s: check its log, or run `doctor`", err=True)
    elif wait_for_warm and not wait_for_warm_images(settings["status_listen"], deadline):
        print_line(
            f"images are still being warmed after {timeout:g} s: raise --timeout to wait longer", err=True
        )
    rng = random.Random()
    was_tainted = remove_with_retries(startup_taint, node, rng)
    print_line(f"removed taint {taint} from {node}" if was_tainted else f"{node} has no taint {taint}")
    if keep_running:
        keep_removed(startup_taint, node, deadline, rng)
        _sleep_until_terminated()


def wait_for_mirror(status: Address, deadline: float) -> bool:
    """Return whether the mirror became ready and joined its cluster before the deadline."""
    return _wait(lambda: _is_ready(status), deadline)


def wait_for_warm_images(status: Address, deadline: float) -> bool:
    """Return whether the mirror had no more images to warm before the deadline."""
    return _wait(lambda: _is_warm(status), deadline)


def _wait(condition: Callable[[], bool], deadline: float) -> bool:
    while time.monotonic() < deadline:
        if condition():
            return True
        time.sleep(POLL_INTERVAL)  # noqa: TID251 - this command has no event loop
    return False


def remove_with_retries(taint: StartupTaint, node: str, rng: random.Random) -> bool:
    """Remove the taint from the node, and return whether the node had it.

    Failures are retried forever, because giving up would leave the node unschedulable.
    """
    failures = 0
    while True:
        try:
            return taint.remove(node)
        except SpegelGossipError as exc:
            print_line(f"cannot remove the taint, retrying: {exc}", err=True)
        _back_off(failures, rng)
        failures += 1


def keep_removed(taint: StartupTaint, node: str, deadline: float, rng: random.Random) -> None:
    """Remove the taint whenever it returns before the deadline. After that, the watchers remove it.

    An autoscaler may copy its startup taints to the Node again when it notices the registration.
    """
    attempts = 0
    while (remaining := deadline - time.monotonic()) > 0:
        try:
            for change in taint.watch(node=node, duration=remaining):
                if change.has_taint and remove_with_retries(taint, node, rng):
                    print_line(f"removed taint {taint.key} from {node} again")
                    _back_off(0, rng)  # Do not race a controller that insists on the taint.
        except SpegelGossipError as exc:
            print_line(f"cannot watch for the taint's return, retrying: {exc}", err=True)
        _back_off(attempts, rng)
        attempts += 1


def _back_off(failures: int, rng: random.Random) -> None:
    interval = backoff(failures, first=POLL_INTERVAL, longest=MAX_RETRY_INTERVAL)
    time.sleep(rng.uniform(interval / 2, interval))  # noqa: TID251 - this command has no event loop


def _is_ready(status: Address) -> bool:
    # A mirror that has not found its peers yet passes /readyz, but sends every pull to the registry.
    try:
        is_alone = any(
            finding["check"] == Check.SEEDS and finding["level"] == Level.FAIL
            for finding in json.loads(_get(status, "/api/findings.json"))["findings"]
        )
        # Readiness comes second, because a mirror that has just found its peers is unready for a moment.
        return not is_alone and bool(json.loads(_get(status, "/readyz"))["ready"])
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError):
        return False


def _is_warm(status: Address) -> bool:
    try:
        return b"spegel_gossip_warming 0.0" in _get(status, "/metrics").splitlines()
    except (OSError, http.client.HTTPException):
        return False


def _get(status: Address, path: str) -> bytes:
    with closing(http.client.HTTPConnection(status.host, status.port, timeout=STATUS_TIMEOUT)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read(MAX_STATUS_BYTES)


def _sleep_until_terminated() -> NoReturn:
    """Sleep until SIGTERM. To save memory, first replace this process with a bare Python interpreter."""
    sys.stdout.flush()
    # The signal mask survives exec, so a SIGTERM that arrives meanwhile stays pending.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    program = "import signal; signal.sigwait([signal.SIGTERM])"
    os.execv(sys.executable, [sys.executable, "-I", "-S", "-c", program])  # noqa: S606 - our own interpreter
