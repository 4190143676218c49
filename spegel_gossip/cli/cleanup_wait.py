"""`spegel-gossip cleanup wait`: wait until the uninstall hook has finished on every node."""

import re
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import click

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.config.values import SeedAddress, named
from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.kube.cleanup_quota import RefusedPods, complete_with_retries, wait_for_turn
from spegel_gossip.kube.cleanup_wait import (
    NotCleanedError,
    is_listening,
    list_pods_or_warn,
    resolve_pods,
    wait_for_nodes,
)
from spegel_gossip.kube.output import PrintLine
from spegel_gossip.util.cluster_domain import in_cluster_domain
lazy from spegel_gossip.kube.cleanup_event import record_result
lazy from spegel_gossip.kube.cleanup_hooks import CleanupHooks
lazy from spegel_gossip.kube.cleanup_pods import CleanupPod

NODE_PLACEHOLDER = "<node>"

stand_in_option = click.option("--stand-in", envvar="SPEGEL_GOSSIP_CLEANUP_STAND_IN", hidden=True)
"""For `cleanup node`: the options with which the Job runs `cleanup wait`."""


def begin_stand_in(options: str, own_address: str) -> None:
    """Run `cleanup wait` in this node's pod if the Job gets no pod (`kube/cleanup_quota.py`)."""
    arguments = [*options.split(), f"--stand-in-at={own_address}"]
    threading.Thread(target=partial(cleanup_wait.main, arguments, standalone_mode=False), daemon=True).start()


@click.command("wait")
@click.option(
    "--nodes",
    metavar="NAME:PORT",
    required=True,
    help="The DNS name of the headless Service that lists the cleanup pods, and the port that they listen "
    "on.",
)
@click.option(
    "--timeout",
    type=Duration(min=1),
    default="120s",
    show_default=True,
    metavar="DURATION",
    help="How long to wait for all nodes to finish their cleanup before failing.",
)
@click.option(
    "--lenient",
    is_flag=True,
    envvar="SPEGEL_GOSSIP_CLEANUP_LENIENT",
    help="Exit with 0 even if some nodes did not finish their cleanup, and list those nodes.",
)
@click.option(
    "--pods",
    metavar="NAMESPACE/SELECTOR",
    envvar="SPEGEL_GOSSIP_CLEANUP_PODS",
    help="Label selector of the cleanup pods. With it, the command detects nodes that are down, and reports "
    "them as not cleaned. Needs a ServiceAccount that may list pods.",
)
@click.option(
    "--remedy",
    metavar="COMMAND",
    envvar="SPEGEL_GOSSIP_CLEANUP_REMEDY",
    default="spegel-gossip cleanup node",
    show_default=True,
    help="With --lenient, the command to suggest for a node that did not finish its cleanup. If COMMAND "
    f"contains `{NODE_PLACEHOLDER}`, the node's name replaces it.",
)
@click.option(
    "--event-for",
    metavar="NAMESPACE/JOB",
    envvar="SPEGEL_GOSSIP_CLEANUP_EVENT_FOR",
    help="Also record the result as an Event about this Job. Needs a ServiceAccount that may create events.",
)
@click.option(
    "--hooks",
    metavar="NAMESPACE/DAEMONSET/JOB",
    envvar="SPEGEL_GOSSIP_CLEANUP_HOOKS",
    help="The DaemonSet of the cleanup pods, and the Job that runs this command. With these names, the "
    "command reports cleanup pods that the API server refuses to create. If a ResourceQuota is the "
    "cause, the Job gives up its own pod to make room, and a cleanup pod takes over the waiting.",
)
@click.option("--stand-in-at", hidden=True)
def cleanup_wait(
    *,
    nodes: str,
    timeout: float,
    lenient: bool,
    pods: str | None,
    remedy: str,
    event_for: str | None,
    hooks: str | None,
    stand_in_at: str | None,
) -> None:
    """Wait until `cleanup node` has finished on every node, during `helm uninstall`.

    The chart's uninstall hook runs this command in a Job. The hook also starts a DaemonSet of cleanup pods.
    Each of these pods runs `cleanup node`, and opens a port when it has finished.
    """
    service = named("--nodes", SeedAddress.parse, nodes)
    if service.port is None:
        raise ConfigError(f"--nodes: {nodes!r} has no port: write NAME:PORT")
    job = named("--event-for", _parse_job, event_for) if event_for else None
    results: list[str] = []
    warnings: list[str] = []

    def report(text: str, *, err: bool = False) -> None:
        print_line(text, err=err)
        (warnings if err else results).append(text)

    list_pods = partial(list_pods_or_warn, *named("--pods", _parse_pods, pods), report) if pods else list
    resolve = partial(resolve_pods, in_cluster_domain(service.host))
    is_cleaned = partial(is_listening, port=service.port)
    names = named("--hooks", _parse_hooks, hooks) if hooks else ()
    if names and stand_in_at:
        wait_for_turn(stand_in_at, resolve, is_cleaned, lambda: _connect(names).needs_stand_in())
        _make_room(names)
    try:
        wait_for_nodes(
            resolve,
            is_cleaned,
            timeout,
            report,
            list_pods=list_pods,
            find_refused=partial(_find_refused, names),
            make_room=partial(_make_room, names),
        )
    except NotCleanedError as exc:
        if not lenient:
            _record(job, results, [*warnings, str(exc)])
            raise
        report(f"warning: {exc}", err=True)
        if exc.nodes:
            _report_remedy(exc.nodes, remedy, report)
    _record(job, results, warnings)
    if names and stand_in_at:
        complete_with_retries(_connect(names).complete_job, print_line)


def _connect(names: Sequence[str]) -> CleanupHooks:

    return CleanupHooks(*names)


def _find_refused(names: Sequence[str], pods: Sequence[CleanupPod]) -> RefusedPods | None:
    if names:
        # The listing of the pods has already warned if the API server is unreachable.
        with suppress(SpegelGossipError):
            return _connect(names).refused_pods(len(pods))
    return None


def _make_room(names: Sequence[str]) -> None:
    try:
        _connect(names).remove_job_pod()
    except SpegelGossipError as exc:
        print_line(f"warning: cannot free the Job's share of the quota: {exc}", err=True)


def _report_remedy(nodes: Sequence[str], remedy: str, report: PrintLine) -> None:
    first, *others = nodes
    likewise = ", and each of the others with its name in that place" if others else ""
    report(f"Clean {first} with this command{likewise}:", err=True)
    report(f"  {remedy.replace(NODE_PLACEHOLDER, first)}", err=True)
    report("The node must be up for that. Until then, pulls work there as without the mirror.", err=True)


def _record(job: tuple[str, str] | None, results: Sequence[str], warnings: Sequence[str]) -> None:
    if job is None:
        return

    try:
        # Warnings come first, because `kubectl get events` shows only one line.
        record_result(*job, "\n".join([*warnings, *results]), is_warning=bool(warnings))
    except SpegelGossipError as exc:
        print_line(f"warning: the result is only in this log, and not in an Event: {exc}", err=True)


def _parse_hooks(text: str) -> Sequence[str]:
    if names := re.fullmatch("([^/]+)/([^/]+)/([^/]+)", text):
        return names.groups()
    raise ConfigError(f"{text!r} is not NAMESPACE/DAEMONSET/JOB: give all three names")


def _parse_namespaced(form: str, example: str, text: str) -> tuple[str, str]:
    namespace, _, rest = text.partition("/")
    if not namespace or not rest:
        raise ConfigError(f"{text!r} is not NAMESPACE/{form}: write it as spegel-gossip/{example}")
    return namespace, rest


_parse_pods = partial(_parse_namespaced, "SELECTOR", "app=cleanup")
_parse_job = partial(_parse_namespaced, "JOB", "spegel-gossip-cleanup")
