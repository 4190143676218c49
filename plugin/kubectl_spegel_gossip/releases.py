"""Finds the releases of the chart in a cluster, and their pods."""

import difflib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Final

import click

from kubectl_spegel_gossip.kubectl import ForbiddenError, Json, Kubectl, field_selector, unix_time
from kubectl_spegel_gossip.output import PROGRAM, format_names

CONTAINER: Final = "mirror"

SELECTORS: Final = ("app.kubernetes.io/component=mirror", "app.kubernetes.io/name=spegel-gossip")
"""Chart values can change either label, so the second is tried if the first finds nothing."""

USUAL_NAMESPACES: Final = ("spegel-gossip", "kube-system")
"""Where to look, besides the context's namespace, for a user who may not list pods in all namespaces."""


class NotInstalledError(click.ClickException):
    """The user can see no release."""


@dataclass(frozen=True)
class Mirror:
    """One pod of the DaemonSet."""

    pod: Json

    @property
    def name(self) -> str:
        return str(self.pod["metadata"]["name"])

    @property
    def namespace(self) -> str:
        return str(self.pod["metadata"]["namespace"])

    @property
    def node(self) -> str:
        """The pod's node. Until the pod is scheduled, only its affinity names the node."""
        spec = self.pod["spec"]
        fields = [field for term in node_selector_terms(spec) for field in term.get("matchFields", [])]
        return str(spec.get("nodeName") or (fields[0]["values"][0] if fields else ""))

    @property
    def is_ready(self) -> bool:
        return is_ready(self.pod) and "deletionTimestamp" not in self.pod["metadata"]

    @property
    def started_at(self) -> float | None:
        """The Unix time at which the mirror's container started, or None if it does not run."""
        for status in self.pod["status"].get("containerStatuses", []):
            if status["name"] == CONTAINER and "running" in status["state"]:
                return unix_time(status["state"]["running"]["startedAt"])
        return None


def is_ready(node_or_pod: Json) -> bool:
    conditions = node_or_pod["status"].get("conditions", [])
    return any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)


def mirror_container(pod_spec: Json) -> Json:
    """Find the container by its name, because a mesh may inject its sidecar first."""
    return next(dict(one) for one in pod_spec["containers"] if one["name"] == CONTAINER)


def mirror_settings(pod_spec: Json) -> dict[str, list[str]]:
    """Return the values that a pod gives each of the mirror's flags, or else its environment variable."""
    container = mirror_container(pod_spec)
    variables = {
        one["name"].removeprefix("SPEGEL_GOSSIP_").lower().replace("_", "-"): [str(one.get("value", "?"))]
        for one in container.get("env", [])
        if one["name"].startswith("SPEGEL_GOSSIP_") and (one.get("value") or "valueFrom" in one)
    }
    flags: dict[str, list[str]] = {}
    for word, following in pairwise([*map(str, container.get("args", [])), "--"]):
        if word.startswith("--"):
            name, has_value, value = word[2:].partition("=")
            if not has_value:
                value = str(not name.startswith("no-")) if following.startswith("--") else following
            flags.setdefault(name.removeprefix("no-"), []).append(value)
    return variables | flags


def node_selector_terms(pod_spec: Json) -> list[Json]:
    affinity = pod_spec.get("affinity", {}).get("nodeAffinity", {})
    return list(
        affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", [])
    )


@dataclass(frozen=True)
class Release:
    namespace: str
    name: str
    mirrors: Sequence[Mirror]
    """Those that are most likely to respond come first."""

    daemonset: Json | None
    """None if the user may not list DaemonSets."""

    is_sample: bool = False
    """Whether the search has stopped at its limit, so that `mirrors` may lack some pods."""

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    @property
    def running(self) -> list[Mirror]:
        return [mirror for mirror in self.mirrors if mirror.started_at is not None]

    @property
    def pod_spec(self) -> Json:
        """The DaemonSet's template. A pod has its selector and tolerations, but an affinity for one node."""
        if self.daemonset:
            return dict(self.daemonset["spec"]["template"]["spec"])
        return dict(self.mirrors[0].pod["spec"]) | {"affinity": {}}

    def is_called(self, name: str) -> bool:
        return name in {self.name, str(self)}

    def mirror_on(self, node: str) -> Mirror | None:
        return self._best_by_node.get(node)

    @cached_property
    def _best_by_node(self) -> dict[str, Mirror]:
        return {mirror.node: mirror for mirror in reversed(self.mirrors)}


def find_releases(kubectl: Kubectl, namespace: str | None, *, limit: int = 0) -> list[Release]:
    """Return the releases in one namespace, or in all that the user can see. There is at least one."""
    if found := search_releases(kubectl, namespace, limit=limit):
        return found
    try:
        elsewhere = [] if namespace is None else search_releases(kubectl, None, limit=limit)
    except ForbiddenError:
        elsewhere = []
    if elsewhere:
        namespaces = format_names(sorted({release.namespace for release in elsewhere}))
        raise click.ClickException(
            f"spegel-gossip is not in namespace {namespace}, but in {namespaces}: omit -n, or give that name"
        )
    where = "" if namespace is None else f"namespace {namespace} of "
    raise NotInstalledError(
        f"spegel-gossip is not installed in {where}context {kubectl.context}: install it "
        "(docs/installation.md), or choose another --context"
    )


def search_releases(
    kubectl: Kubectl, namespace: str | None, *pod_flags: str, limit: int = 0
) -> list[Release]:
    """Like `find_releases`, but there may be none, and each has only the pods that the flags select.

    A `limit` replaces the flags, and ends the list of pods early. Every release is still found.
    """
    try:
        return _releases_in(kubectl, namespace, *pod_flags, limit=limit)
    except ForbiddenError:
        if namespace is not None:
            raise
    found: list[Release] = []
    for likely in dict.fromkeys([kubectl.default_namespace, *USUAL_NAMESPACES]):
        try:
            found += _releases_in(kubectl, likely, *pod_flags, limit=limit)
        except ForbiddenError:
            continue
    if not found:
        raise ForbiddenError(
            f"you may not list pods in all namespaces of context {kubectl.context}: give the mirror's "
            "namespace with -n (for `why`, with --release NAMESPACE/NAME), or ask for the right to list pods "
            "there"
        )
    return found


def _releases_in(kubectl: Kubectl, namespace: str | None, *pod_flags: str, limit: int) -> list[Release]:
    for selector in SELECTORS:
        if limit:
            pods, is_sample = kubectl.first_pods(selector, namespace=namespace, limit=limit)
        else:
            pods = kubectl.items("pods", f"--selector={selector}", *pod_flags, namespace=namespace)
            is_sample = False
        mirrors = [Mirror(pod) for pod in pods if _runs_mirror(pod["spec"])]
        mirrors.sort(key=lambda mirror: (not mirror.is_ready, mirror.started_at is None, mirror.node))
        # A release has no pods if it selects no node, or if admission rejects them.
        found = kubectl.items_if_allowed("daemonsets", f"--selector={selector}", namespace=namespace) or []
        daemonsets = {
            _release_key(one): one for one in found if _runs_mirror(one["spec"]["template"]["spec"])
        }
        if is_sample and not daemonsets:  # Only the other pods can show whether there is another release.
            return _releases_in(kubectl, namespace, limit=0)
        if keys := sorted({*daemonsets, *(_release_key(mirror.pod) for mirror in mirrors)}):
            return [
                Release(
                    *key,
                    [one for one in mirrors if _release_key(one.pod) == key],
                    daemonsets.get(key),
                    is_sample,
                )
                for key in keys
            ]
    return []


def _runs_mirror(pod_spec: Json) -> bool:
    """Tell our pods from those of other programs, because the labels are not ours alone."""
    return any(
        container["name"] == CONTAINER
        and any(variable["name"].startswith("SPEGEL_GOSSIP_") for variable in container.get("env", []))
        for container in pod_spec["containers"]
    )


def _release_key(kube_object: Json) -> tuple[str, str]:
    metadata = kube_object["metadata"]
    return metadata["namespace"], metadata.get("labels", {}).get("app.kubernetes.io/instance", "")


def choose_release(releases: Sequence[Release], *, name: str | None, node: str | None) -> Release:
    """Return the release called `name`, or else the only one, or else the only one with a pod on `node`."""
    if name is not None:
        matching = [release for release in releases if release.is_called(name)]
    else:
        matching = [release for release in releases if node and release.mirror_on(node)] or list(releases)
    if len(matching) == 1:
        return matching[0]
    choices = " or ".join(f"--release {release}" for release in matching or releases)
    if matching:
        raise click.ClickException(f"there are {len(matching)} releases, so say which one: add {choices}")
    raise click.ClickException(f"there is no release {name}: use {choices}")


def choose_mirrors(kubectl: Kubectl, release: Release, node: str | None) -> list[Mirror]:
    """Return the running mirrors that may take a command, best first. There is at least one."""
    see_doctor = f"`{PROGRAM} doctor` says why"
    if node is None:
        if not release.running:
            raise click.ClickException(f"no mirror of release {release} is running: {see_doctor}")
        return release.running
    if mirror := release.mirror_on(node):
        if mirror.started_at is None:
            raise click.ClickException(f"the mirror on node {node} is not running: {see_doctor}")
        return [mirror]
    exists = kubectl.items_if_allowed("nodes", field_selector("metadata.name", node))
    if exists:
        raise click.ClickException(f"node {node} has no mirror pod: {see_doctor}")
    known = sorted({mirror.node for mirror in release.mirrors})
    # `members` and the status page shorten names such as ip-10-0-1-2.ec2.internal.
    near = [one for one in known if one.startswith(f"{node}.")] or difflib.get_close_matches(
        node.lower(), known
    )
    problem = f"no mirror runs on a node called {node}" if exists is None else f"there is no node {node}"
    remedy = f"did you mean {near[0]}?" if near else f"`{PROGRAM} members` lists the nodes"
    raise click.ClickException(f"{problem}: {remedy}")
