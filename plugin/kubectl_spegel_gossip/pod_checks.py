"""Says why a node has no working mirror pod, from Kubernetes objects and without I/O.

The mirrors cannot report this themselves: they do not talk to the API server.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from kubectl_spegel_gossip.kubectl import Json, unix_time
from kubectl_spegel_gossip.output import PROGRAM
from kubectl_spegel_gossip.releases import Mirror, node_selector_terms

START_GRACE: Final = 60.0
"""Seconds for which a new pod that reports no error is only a warning."""

RECENT_CRASH: Final = 600.0
"""Seconds for which a crash is reported after the mirror is ready again."""

UNIT_LABEL: Final = "spegel-gossip/systemd"
NO_POD_LABELS: Final = {
    UNIT_LABEL: "true",
    "kubernetes.io/os": "windows",
    "eks.amazonaws.com/compute-type": "fargate",
    "type": "virtual-kubelet",
}
"""A node with one of these labels runs the mirror as a systemd unit, or cannot run it at all."""

_STARTING: Final = frozenset({"ContainerCreating", "PodInitializing"})
_END_UNKNOWN: Final = frozenset({"Unknown", "ContainerStatusUnknown"})
"""The reasons that a container gets if it is gone when the runtime starts, as after a power cut."""

_SIGNALLED: Final = frozenset({128 + 9, 128 + 15})
"""The exit codes after SIGKILL and SIGTERM."""

_AUTOMATIC_TAINTS: Final = "node.kubernetes.io/"
"""The prefix of the taints that the pods of every DaemonSet tolerate."""


@dataclass(frozen=True)
class PodProblem:
    node: str
    level: str
    state: str
    """Completes the sentence "the mirror's pod is ..."."""

    reason: str
    remedy: str


def check_pod(
    mirror: Mirror, *, warnings: Sequence[Json], down_nodes: set[str], now: float
) -> PodProblem | None:
    """`warnings` are the warning events of the mirror's namespace."""
    pod, node, status = mirror.pod, mirror.node, mirror.pod["status"]
    kubectl = f"kubectl -n {mirror.namespace}"
    describe = f"see `{kubectl} describe pod {mirror.name}`"
    if node in down_nodes:
        return PodProblem(
            node, "fail", "unreachable", "the node is not ready", f"see `kubectl describe node {node}`"
        )
    if "deletionTimestamp" in pod["metadata"]:
        return PodProblem(node, "warn", "terminating", "it is being replaced or removed", describe)
    starting_since = unix_time(pod["metadata"]["creationTimestamp"])
    for container in [*status.get("initContainerStatuses", []), *status.get("containerStatuses", [])]:
        waiting = container["state"].get("waiting", {})
        if waiting.get("reason", "CrashLoopBackOff") not in {*_STARTING, "CrashLoopBackOff"}:
            return PodProblem(node, "fail", "pending", _reason(waiting), describe)
        ended = container["state"].get("terminated") or container.get("lastState", {}).get("terminated")
        if ended and _ended_with_node(ended, status):
            times = ended.get("finishedAt"), container["state"].get("running", {}).get("startedAt")
            starting_since = max([starting_since, *map(unix_time, filter(None, times))])
            if now - starting_since < START_GRACE:
                warnings = []  # A node that boots reports errors that pass.
        elif ended and (ended["exitCode"] or waiting.get("reason") == "CrashLoopBackOff"):
            previous = "" if "terminated" in container["state"] else " --previous"
            logs = f"see `{kubectl} logs {mirror.name} -c {container['name']}{previous}`"
            if not container["ready"]:
                return PodProblem(node, "fail", "crashing", _crash(container["name"], ended), logs)
            if ended.get("finishedAt") and now - unix_time(ended["finishedAt"]) < RECENT_CRASH:
                return PodProblem(node, "warn", "ready after a crash", _crash(container["name"], ended), logs)
    if mirror.is_ready:
        return None
    level = "warn" if now - starting_since < START_GRACE else "fail"
    if mirror.started_at is not None:
        remedy = f"see `{PROGRAM} status --node {node}`"
        return PodProblem(node, level, "not ready", "its readiness probe has not passed", remedy)
    unscheduled = [
        one
        for one in status.get("conditions", [])
        if one["type"] == "PodScheduled" and one["status"] == "False"
    ]
    reason = _reason(unscheduled[0] if unscheduled else status) or _latest_warning(pod, warnings)
    return PodProblem(node, "fail" if reason else level, "pending", reason or "it is starting", describe)


def _ended_with_node(ended: Json, pod_status: Json) -> bool:
    """Return whether a container was stopped by a power cut or a reboot, which is no crash."""
    if ended.get("reason") in _END_UNKNOWN:
        return True
    if ended["exitCode"] not in _SIGNALLED or ended.get("reason") == "OOMKilled":
        return False
    # A shutdown kills the pod's sandbox too. A failed liveness probe does not.
    return any(
        one["type"] == "PodReadyToStartContainers"
        and (one.get("lastTransitionTime") or "") >= (ended.get("finishedAt") or "")
        for one in pod_status.get("conditions", [])
    )


def _reason(state: Json) -> str:
    return ": ".join(filter(None, [state.get("reason"), state.get("message")]))


def _crash(container: str, ended: Json) -> str:
    if ended.get("reason") == "OOMKilled":
        return f"container {container} exceeded its memory limit"
    # The chart makes the kubelet copy the end of the log into the message.
    last_line = ended.get("message", "").strip().rpartition("\n")[2]
    return f"container {container} exited with {ended['exitCode']}" + (f": {last_line}" if last_line else "")


def _latest_warning(subject: Json, warnings: Sequence[Json]) -> str:
    own = [one for one in warnings if one["involvedObject"].get("uid") == subject["metadata"]["uid"]]
    return _reason(max(own, key=lambda one: one.get("lastTimestamp") or "", default={}))


def check_nodes_without_pod(
    nodes: Sequence[Json], *, pod_spec: Json, daemonset: Json | None, warnings: Sequence[Json]
) -> Iterator[PodProblem]:
    """A node that the chart's values leave out is a warning, because that may be intended."""
    for node in nodes:
        name, labels = node["metadata"]["name"], node["metadata"].get("labels", {})
        if labels.items() & NO_POD_LABELS.items():
            continue
        if excluded := exclusion(node, pod_spec):
            reason, value = excluded
            remedy = f"such nodes pull from the registry; if that is not intended, change the chart's {value}"
            yield PodProblem(name, "warn", "missing", reason, remedy)
        elif daemonset is None:
            remedy = "ask an administrator to look at the DaemonSet, which you may not list"
            yield PodProblem(name, "warn", "missing", "the DaemonSet has not created it", remedy)
        else:
            reason = _latest_warning(daemonset, warnings) or "the DaemonSet has not created it yet"
            metadata = daemonset["metadata"]
            remedy = f"see `kubectl -n {metadata['namespace']} describe daemonset {metadata['name']}`"
            yield PodProblem(name, "fail", "missing", reason, remedy)


def exclusion(node: Json, pod_spec: Json) -> tuple[str, str] | None:
    """Return why the pod does not belong on the node, and the chart value that says so."""
    labels = node["metadata"].get("labels", {})
    for key, value in pod_spec.get("nodeSelector", {}).items():
        if labels.get(key) != value:
            return f"the node lacks the label {key}={value}", "nodeSelector"
    for taint in node["spec"].get("taints", []):
        is_binding = taint["effect"] != "PreferNoSchedule" and not taint["key"].startswith(_AUTOMATIC_TAINTS)
        if is_binding and not any(tolerates(one, taint) for one in pod_spec.get("tolerations", [])):
            return f"it does not tolerate the node's taint {taint['key']}", "tolerations"
    terms = node_selector_terms(pod_spec)
    if terms and not any(_matches(node, term) for term in terms):
        return "its affinity excludes the node", "affinity"
    return None


def tolerates(toleration: Json, taint: Json) -> bool:
    return (
        toleration.get("key") in {None, "", taint["key"]}
        and toleration.get("effect") in {None, "", taint["effect"]}
        and (toleration.get("operator") == "Exists" or toleration.get("value", "") == taint.get("value", ""))
    )


def _matches(node: Json, term: Json) -> bool:
    facts = node["metadata"].get("labels", {}) | {"metadata.name": node["metadata"]["name"]}
    requirements = [*term.get("matchExpressions", []), *term.get("matchFields", [])]
    return all(_holds(one["operator"], facts.get(one["key"]), one.get("values", [])) for one in requirements)


def _holds(operator: str, value: str | None, values: Sequence[str]) -> bool:
    if operator in {"Gt", "Lt"}:
        sign = 1 if operator == "Gt" else -1
        return value is not None and value.isdecimal() and sign * (int(value) - int(values[0])) > 0
    is_present = value in values if operator in {"In", "NotIn"} else value is not None
    return is_present == (operator in {"In", "Exists"})
