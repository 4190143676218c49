"""Follows a rollout until the mirror runs on every ready node."""

import math
import shlex
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import click

from installer import RELEASE, Pod, step
from installer.cluster import Cluster
from installer.nodes import is_ready, unready_names
from installer.pods import MIRROR_SELECTOR, POLL_INTERVAL, Failure, failures, node_of, run_pod
from installer.release import write_release
from kubectl_spegel_gossip.releases import mirror_container
from spegel_gossip.cli.output import print_line

REVISION_LABEL = "controller-revision-hash"


@dataclass(frozen=True)
class Progress:
    """A snapshot of the DaemonSet. Unlike `kubectl rollout status`, it does not wait for unready nodes."""

    daemonset: Mapping[str, Any]
    revision: str
    pods: Sequence[Pod]
    unready_nodes: Collection[str]

    @classmethod
    def read(cls, cluster: Cluster, stranded: Collection[str]) -> Progress:
        daemonsets = cluster.items("daemonsets", MIRROR_SELECTOR)
        revisions = _revisions(cluster)
        if not (daemonsets and revisions):
            raise click.ClickException(
                f"there is no DaemonSet with a revision in namespace {cluster.namespace}"
            )
        revision = revisions[0]["metadata"]["labels"][REVISION_LABEL]
        pods = cluster.items("pods", MIRROR_SELECTOR)
        return cls(daemonsets[0], revision, pods, {*unready_names(cluster.items("nodes")), *stranded})

    def __str__(self) -> str:
        done = len([pod for pod in self.updated if is_ready(pod)])
        return f"{done} of {self._count('desiredNumberScheduled')} mirrors are up to date and ready"

    @property
    def live(self) -> list[Pod]:
        return [pod for pod in self.pods if node_of(pod) not in self.unready_nodes]

    @property
    def updated(self) -> list[Pod]:
        if not self._is_observed:
            return []
        return [pod for pod in self.live if pod["metadata"]["labels"].get(REVISION_LABEL) == self.revision]

    @property
    def is_done(self) -> bool:
        done = min(self._count("updatedNumberScheduled"), self._count("numberAvailable"))
        if self._is_observed and done >= self._count("desiredNumberScheduled"):
            return True
        return self._is_settled and (not self._outdated or self._max_unavailable is None)

    def held_back_by(self, nodes: Collection[str]) -> list[str]:
        """Return the pods that Kubernetes would replace next, had these nodes not used up maxUnavailable."""
        limit = self._max_unavailable
        down = {node_of(pod) for pod in self.pods if not is_ready(pod)}
        if limit is None or not self._is_settled or len(down) < limit or not down <= set(nodes):
            return []
        return [pod["metadata"]["name"] for pod in self._outdated[:limit]]

    def _count(self, name: str) -> int:
        return int(self.daemonset["status"].get(name, 0))

    @property
    def _outdated(self) -> list[Pod]:
        return [pod for pod in self.live if pod["metadata"]["labels"].get(REVISION_LABEL) != self.revision]

    @property
    def _is_observed(self) -> bool:
        return bool(self._count("observedGeneration") >= self.daemonset["metadata"]["generation"])

    @property
    def _is_settled(self) -> bool:
        """Whether every node has a pod, and those on ready nodes are available."""
        placed = len(set(map(node_of, self.pods))) - self._count("numberMisscheduled")
        return (
            self._is_observed
            and placed >= self._count("desiredNumberScheduled")
            and self._count("numberAvailable") >= len(self.live)
            and all(map(is_ready, self.live))
        )

    @property
    def _max_unavailable(self) -> int | None:
        """None with the strategy OnDelete, where the user replaces the pods."""
        strategy = self.daemonset["spec"]["updateStrategy"]
        if strategy["type"] != "RollingUpdate":
            return None
        limit = strategy["rollingUpdate"]["maxUnavailable"]
        if isinstance(limit, int):
            return limit
        return math.ceil(int(limit.removesuffix("%")) * self._count("desiredNumberScheduled") / 100)


def _revisions(cluster: Cluster) -> list[Any]:
    """Return the DaemonSet's revisions, newest first."""
    return sorted(cluster.items("controllerrevisions", MIRROR_SELECTOR), key=lambda one: -one["revision"])


def roll_out(
    cluster: Cluster, chart: Sequence[str], timeout: float, *, stranded: Collection[str] = ()
) -> None:
    """Install or upgrade the chart, and wait until the mirror runs on every ready node.

    The `stranded` nodes cannot get the image, and count as not ready.
    """
    old = cluster.items("pods", MIRROR_SELECTOR)
    # A node that fails during the rollout still holds it back, because the new mirror may be the cause.
    unready_before = {*unready_names(cluster.items("nodes")), *stranded}
    write_release(cluster, chart)
    # The cause may have been fixed, but the kubelet waits up to five minutes before it tries again.
    if failed := {failure.pod for failure in failures(old)}:
        cluster.delete_pods(*failed)
    follow_rollout(cluster, timeout, stranded=stranded, old=old, unready_before=unready_before)


def follow_rollout(
    cluster: Cluster,
    timeout: float,
    *,
    stranded: Collection[str],
    old: Sequence[Pod] = (),
    unready_before: Collection[str] = (),
) -> None:
    """Wait until the mirror runs on every ready node. `old` are the pods from before the release's change."""
    new_pods = _NewPods(cluster, old)
    state = ""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)  # noqa: TID251 - the installer has no event loop
        try:
            progress = Progress.read(cluster, stranded)
            new_pods.print_warnings(progress)
        except click.ClickException as exc:
            state = exc.message
            continue
        if state != str(progress):
            print_line(state := str(progress))
        if progress.is_done:
            return
        new_pods.check(progress)
        if held_back := progress.held_back_by(unready_before):
            cluster.delete_pods(*held_back)
    cluster.kubectl("get", "pods", MIRROR_SELECTOR, "--output=wide", capture=False)
    raise click.ClickException(
        f"the rollout did not finish ({state}): check the pods above that are not ready, and run this again "
        "(docs/operations.md#the-mirror-does-not-start)"
    )


class _NewPods:
    """Watches the pods of the new revision, including those that an interrupted run created."""

    def __init__(self, cluster: Cluster, old: Sequence[Pod]) -> None:
        self._cluster = cluster
        self._ignored = {failure.pod for failure in failures(old)}
        self._warned: set[str] = set()
        self._restored: set[str] = set()

    def _of(self, progress: Progress) -> list[Pod]:
        return [pod for pod in progress.updated if pod["metadata"]["name"] not in self._ignored]

    def print_warnings(self, progress: Progress) -> None:
        """Print once why a pod is not created or started."""
        starting = [pod for pod in self._of(progress) if not is_ready(pod)]
        watched = {one["metadata"]["uid"] for one in [*starting, progress.daemonset]}
        for event in self._cluster.items("events", "--field-selector=type=Warning"):
            reason = event.get("reason", "")
            subject = event["involvedObject"]
            if subject.get("uid") in watched and reason.startswith("Failed") and reason not in self._warned:
                self._warned.add(reason)
                print_line(f"warning: {subject['name']}: {event.get('message')}", err=True)

    def check(self, progress: Progress) -> None:
        """Raise the error of a pod that fails, unless restoring its node's hosts.toml may help."""
        new = self._of(progress)
        for pod in new:
            if (failure := next(failures([pod]), None)) is None:
                continue
            template = progress.daemonset["spec"]["template"]
            may_help = failure.is_pull_error and failure.node not in self._restored
            if not (may_help and _restore_hosts(self._cluster, template, failure.node)):
                raise click.ClickException(_explain(self._cluster, [failure, *failures(new)]))
            self._restored.add(failure.node)
            self._ignored.add(failure.pod)
            self._cluster.delete_pods(failure.pod)


def _restore_hosts(cluster: Cluster, template: Pod, node: str) -> bool:
    """Remove an earlier release's entries from the hosts.toml files on a node, if possible.

    A mirror that crashed leaves them behind, and on k3s an entry without `server` breaks every pull.
    The node cannot pull the image that would repair them, so this uses one that it has run before.
    """
    mirror = mirror_container(template["spec"])
    if "--write-hosts" not in mirror["args"]:
        return False
    revisions = _revisions(cluster)
    images = [mirror_container(one["data"]["spec"]["template"]["spec"])["image"] for one in revisions]
    container = {
        "args": ["hosts", "remove", *(one for one in mirror["args"] if one.startswith("--hosts-dir="))],
        "imagePullPolicy": "Never",
        "volumeMounts": [one for one in mirror["volumeMounts"] if one["name"].startswith("hosts")],
    }
    for image in dict.fromkeys(images):
        if image != mirror["image"] and not run_pod(cluster, template, node, container | {"image": image}):
            step(f"{node} could not pull the image: restored its hosts.toml, and trying again")
            return True
    return False


def _explain(cluster: Cluster, found: Sequence[Failure]) -> str:
    first = found[0]
    others = len({failure.pod for failure in found}) - 1
    where = first.node + (f" (failures on other nodes: {others})" if others else "")
    lines = [f"container {first.container} on {where} {first.reason}"]
    uninstall = shlex.join(cluster.helm_argv("uninstall", RELEASE))
    lines.append("Fix this and run the installer again.")
    lines.append("To back out of an upgrade, see docs/tasks/upgrade.md#rolling-back.")
    lines.append(f"To back out of a first install, run: {uninstall}")
    if not first.has_run:
        lines.append("If the mirror has never run in this cluster, add --no-hooks: there is nothing to undo.")
    return "\n".join(lines)
