"""Judges the mirror's pods as the API server admitted them, without I/O. The installer uses it too.

A LimitRange, an admission plugin or a webhook can change a pod, and neither the chart's values nor the
DaemonSet show that.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from kubectl_spegel_gossip.eviction import parse_quantity
from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.output import format_names
from kubectl_spegel_gossip.releases import CONTAINER, Mirror, mirror_container

LEAST_MEMORY_LIMIT: Final = "256Mi"
"""The worst case on a node with few images."""

OPT_OUT: Final = (
    "opt out of the injection with the chart value podLabels or podAnnotations, or exempt the namespace"
)

type _Problem = tuple[str, str, str]
"""A title, a summary and a remedy."""


@dataclass(frozen=True)
class AdmissionWarning:
    title: str
    nodes: list[str]
    summary: str
    remedy: str


def admission_warnings(mirrors: Iterable[Mirror], daemonset: Json | None) -> list[AdmissionWarning]:
    """`daemonset` is None if the user may not read it. The causes are then less exact."""
    groups: defaultdict[_Problem, set[str]] = defaultdict(set)
    for mirror in mirrors:
        template = _template_of(mirror.pod, daemonset)
        for check in (_cpu_limit, _memory_limit, _pull_policy, _injection):
            for problem in check(mirror.pod, template):
                groups[problem].add(mirror.node)
    return [
        AdmissionWarning(f"{title} on {format_names(sorted(nodes))}", sorted(nodes), summary, remedy)
        for (title, summary, remedy), nodes in groups.items()
    ]


def _template_of(pod: Json, daemonset: Json | None) -> Json | None:
    """Return the spec that the pod was created from. During a rollout, that of an old pod is unknown."""
    if daemonset is None:
        return None
    generation = daemonset["metadata"].get("annotations", {}).get("deprecated.daemonset.template.generation")
    if pod["metadata"]["labels"].get("pod-template-generation") != generation:
        return None
    return dict(daemonset["spec"]["template"]["spec"])


def _limit(pod_spec: Json, resource: str) -> str:
    # The installer's dry run passes the chart's own output, in which each level can be null.
    resources = mirror_container(pod_spec).get("resources") or {}
    return str((resources.get("limits") or {}).get(resource) or "")


def _imposed_by(pod: Json, template: Json | None, resource: str) -> str:
    """Return what set a limit of the mirror's container, or "" if the chart's values may have."""
    # For example: "LimitRanger plugin set: cpu, memory limit for container mirror; cpu limit for ...".
    # If a sidecar is injected, the plugin runs again, and the annotation names only the sidecar.
    had_no_limit = template is not None and not _limit(template, resource)
    for change in pod["metadata"].get("annotations", {}).get("kubernetes.io/limit-ranger", "").split(";"):
        resources, _, container = change.partition(" limit for ")
        if container and resource in resources and (had_no_limit or container == f"container {CONTAINER}"):
            return f"a LimitRange in namespace {pod['metadata']['namespace']}"
    if template:
        # The API server rewrites a quantity such as 1.5 as 1500m.
        wanted, actual = (parse_quantity(_limit(spec, resource) or "0") for spec in (template, pod["spec"]))
        if not math.isclose(wanted, actual):
            return "an admission webhook or policy"
    return ""


def _cpu_limit(pod: Json, template: Json | None) -> Iterator[_Problem]:
    if not (limit := _limit(pod["spec"], "cpu")):
        return
    source = _imposed_by(pod, template, "cpu")
    # A quota can require a limit, so the operator must have a way to end the warning.
    if source or parse_quantity(limit) < 1:
        yield (
            f"the mirror has a CPU limit of {limit}",
            f"{source or 'the chart value resources.limits.cpu'} sets the limit; a throttled mirror slows "
            "pulls, and its peers may consider it dead",
            "remove the limit there; if the namespace requires a limit, set the chart value "
            "resources.limits.cpu as high as it allows, and to at least 1",
        )


def _memory_limit(pod: Json, template: Json | None) -> Iterator[_Problem]:
    if not (limit := _limit(pod["spec"], "memory")):
        return
    wanted = _limit(template, "memory") if template else ""
    needed = max(wanted or "0", LEAST_MEMORY_LIMIT, key=parse_quantity)
    if parse_quantity(limit) < parse_quantity(needed):
        source = _imposed_by(pod, template, "memory")
        yield (
            f"the mirror has a memory limit of only {limit}",
            f"{source or 'the chart value resources.limits.memory'} sets the limit; the mirror may be killed "
            "during a large pull",
            f"set the chart value resources.limits.memory to {needed}, and let the namespace's policies "
            "allow that much",
        )


def _pull_policy(pod: Json, template: Json | None) -> Iterator[_Problem]:
    container = mirror_container(pod["spec"])
    if container.get("imagePullPolicy") != "Always":
        return
    source = "the AlwaysPullImages admission plugin or a policy"
    remedy = (
        "set the chart value image.repository to a registry that does not fail together with your others, "
        "or enforce Always with a policy that exempts the mirror's namespace"
    )
    if template is None:
        source = f"the chart value image.pullPolicy, {source}"
    elif mirror_container(template).get("imagePullPolicy") == "Always":
        source = "the chart value image.pullPolicy"
        remedy = "set that value to IfNotPresent"
    yield (
        "the mirror cannot restart without the registry of its own image",
        f"{source} sets imagePullPolicy: Always; if a mirror restarts while {container['image']} cannot be "
        "pulled, its node has no outage cover",
        remedy,
    )


def _injection(pod: Json, template: Json | None) -> Iterator[_Problem]:
    if template and (added := sorted(_container_names(pod["spec"]) - _container_names(template))):
        yield (
            f"admission has injected {format_names(added)} into the mirror's pod",
            "the pod now needs those containers' images to start, and a sidecar that never exits also "
            "blocks the uninstall's cleanup",
            OPT_OUT,
        )


def _container_names(pod_spec: Json) -> set[str]:
    return {one["name"] for one in [*(pod_spec.get("initContainers") or []), *pod_spec["containers"]]}
