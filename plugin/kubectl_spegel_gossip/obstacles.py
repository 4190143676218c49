"""Quotes what keeps a pod from running, other than its images, without I/O."""

from collections.abc import Sequence
from typing import Final

from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.output import format_names
from kubectl_spegel_gossip.pod_facts import last_at, own_events, waits_for
from kubectl_spegel_gossip.pull_error import shortened

_NO_OBSTACLES: Final = frozenset(
    {
        "FailedScheduling",
        "FailedToRetrieveImagePullSecret",
        "DNSConfigForming",
        "MissingClusterDNS",
        "SandboxChanged",
    }
)
"""The events that neither keep a pod waiting on its node, nor show that it has got further."""


def node_trouble(pod: Json, events: Sequence[Json], node: Json | None) -> str:
    """Quote why the pod's node is not ready, if it is not. `node` is None if the user may not read it."""
    name = pod["spec"]["nodeName"]
    if node is None:
        latest = max(reversed(own_events(pod, events)), key=last_at, default={})
        return f"node {name} is not ready" if latest.get("reason") == "NodeNotReady" else ""
    for condition in node.get("status", {}).get("conditions", []):
        if condition["type"] == "Ready" and condition["status"] != "True":
            return ": ".join(filter(None, [f"node {name} is not ready", _quoted(condition)]))
    return ""


def scheduling_obstacle(pod: Json) -> str:
    """Say why a pod has no node."""
    spec = pod["spec"]
    if gates := [one["name"] for one in spec.get("schedulingGates", [])]:
        return f"it has the scheduling {'gates' if gates[1:] else 'gate'} {format_names(gates)}"
    if message := ending_of(pod) or _condition(pod, "PodScheduled").get("message", ""):
        return str(message).rstrip(". ")
    scheduler = spec.get("schedulerName", "default-scheduler")
    return f"its scheduler {scheduler} has not reported on it, and may not be running"


def ending_of(pod: Json) -> str:
    """Quote why Kubernetes has ended a pod, as for a deadline or an eviction, if it has."""
    return _quoted(pod["status"]) if pod["status"].get("phase") == "Failed" else ""


def other_wait(pod: Json, events: Sequence[Json]) -> str:
    """Quote what keeps a pod from being ready although it does not wait for an image, if anything does."""
    if pod["status"].get("phase") == "Succeeded":
        return ""
    own = own_events(pod, events)
    return (
        ending_of(pod)
        or _quoted(sandbox_obstacle(pod, own) or {})
        or ("the pod is being deleted" if "deletionTimestamp" in pod["metadata"] else "")
        or _hook_obstacle(pod, own)
        or _container_obstacle(pod)
        or _readiness_obstacle(pod, own)
    )


def _hook_obstacle(pod: Json, events: Sequence[Json]) -> str:
    """The kubelet does not update a pod's status while a postStart hook runs, so only events show that."""
    for container, status in _containers(pod):
        if "postStart" not in container.get("lifecycle", {}) or "running" in status["state"]:
            continue
        latest = _latest_event(container, events, "Started", "FailedPostStartHook")
        if latest.get("reason") == "FailedPostStartHook":
            return f"the postStart hook of container {container['name']} has failed ({_quoted(latest)})"
        if latest and waits_for(status) in {"ContainerCreating", "PodInitializing"}:
            return f"container {container['name']} has started, and its postStart hook has not returned"
    return ""


def _readiness_obstacle(pod: Json, events: Sequence[Json]) -> str:
    if _condition(pod, "Ready").get("status") != "False":
        return ""
    for container, status in _containers(pod):
        has_probe = "readinessProbe" in container or "startupProbe" in container
        if has_probe and "running" in status["state"] and not status.get("ready"):
            failure = _latest_event(container, events, "Unhealthy").get("message", "").strip()
            problem = f"container {container['name']} runs, but has not passed its probe"
            return f"{problem} ({shortened(failure)})" if failure else problem
    if _condition(pod, "ContainersReady").get("status") == "True":
        for gate in (one["conditionType"] for one in pod["spec"].get("readinessGates", [])):
            if (condition := _condition(pod, gate)).get("status") != "True":
                state = (_quoted(condition) or "it is not True") if condition else "no controller has set it"
                return f"its containers are ready, but its readiness gate {gate} is not ({state})"
    return ""


def unexplained_wait(pod: Json) -> str:
    """Quote the condition of a pod that is not ready, although all its images have arrived."""
    ready = _condition(pod, "Ready")
    if ready.get("status") != "False" or pod["status"].get("phase") in {"Succeeded", "Failed"}:
        return ""
    return f"its images have arrived, and Kubernetes says only that it is not ready ({_quoted(ready)})"


def _condition(pod: Json, kind: str) -> Json:
    return next((one for one in pod["status"].get("conditions", []) if one["type"] == kind), {})


def _containers(pod: Json) -> list[tuple[Json, Json]]:
    """Return each container that has a status, with that status, in the order in which they start."""
    statuses = {
        one["name"]: one
        for kind in ("initContainerStatuses", "containerStatuses")
        for one in pod["status"].get(kind, [])
    }
    containers = [*pod["spec"].get("initContainers", []), *pod["spec"]["containers"]]
    return [(one, statuses[one["name"]]) for one in containers if one["name"] in statuses]


def _latest_event(container: Json, events: Sequence[Json], *reasons: str) -> Json:
    """Of two events in the same second, the one with the later of the `reasons` counts."""
    suffix = f"{{{container['name']}}}"
    found = [
        one
        for one in events
        if one.get("reason") in reasons and one["involvedObject"].get("fieldPath", "").endswith(suffix)
    ]
    return max(found, key=lambda one: (last_at(one), reasons.index(one["reason"])), default={})


def _container_obstacle(pod: Json) -> str:
    status = pod["status"]
    for kind, noun in (("initContainerStatuses", "init container"), ("containerStatuses", "container")):
        sidecars = {one["name"] for one in pod["spec"].get("initContainers", []) if one.get("restartPolicy")}
        for one in status.get(kind, []):
            state = one["state"]
            if one["name"] in sidecars and status.get("phase") == "Failed":
                continue  # The kubelet has stopped it because the pod has ended.
            if ended := crash_of(one):
                return f"{noun} {one['name']} {_describe_crash(pod, one, ended)}"
            if state.get("waiting", {}).get("message"):
                return f"{noun} {one['name']}: {_quoted(state['waiting'])}"
            is_done = state.get("terminated", {}).get("exitCode") == 0
            is_ready = one["name"] in sidecars and one.get("started")
            if kind == "initContainerStatuses" and "waiting" not in state and not (is_done or is_ready):
                return f"{noun} {one['name']} has not {'started' if one['name'] in sidecars else 'completed'}"
    return ""


def sandbox_obstacle(pod: Json, events: Sequence[Json]) -> Json | None:
    """Return the kubelet's latest warning about a pod that has no sandbox, such as one about a volume."""
    has_sandbox = _condition(pod, "PodReadyToStartContainers").get("status") == "True"
    if has_sandbox or pod["status"].get("phase") not in {"Pending", "Running"}:
        return None
    # That condition can lag, or be turned off. So a later pull or start also shows that the sandbox exists.
    of_kubelet = [one for one in events if one.get("reason") not in _NO_OBSTACLES]
    latest = max(reversed(of_kubelet), key=last_at, default=None)
    is_obstacle = latest and latest.get("type") == "Warning" and not latest["involvedObject"].get("fieldPath")
    return latest if is_obstacle else None


def crash_of(status: Json) -> Json | None:
    """Return how a container has ended, if it is down because of that."""
    if waits_for(status) in {"CrashLoopBackOff", "RunContainerError"}:
        return status.get("lastState", {}).get("terminated") or None
    ended: Json = status["state"].get("terminated", {})
    return ended if ended.get("exitCode") else None


def start_error_of(status: Json) -> str:
    """Return why containerd cannot create or start a container, or "" if that is not why it is down."""
    if waits_for(status) in {"CreateContainerError", "RunContainerError"}:
        return _quoted(status["state"]["waiting"])
    ended = crash_of(status) or {}
    return _quoted(ended) if ended.get("reason") == "StartError" else ""


def _describe_crash(pod: Json, status: Json, ended: Json) -> str:
    # The message may be the end of the container's log.
    last_line = ended.get("message", "").strip().rpartition("\n")[2]
    details = ": ".join(filter(None, [waits_for(status), ended.get("reason"), shortened(last_line)]))
    text = f"exited with {ended.get('exitCode')}" + (f" ({details})" if details else "")
    if "exec format error" in last_line:
        return f"{text}, so its program is for another architecture, or is a script without a #! line"
    metadata = pod["metadata"]
    logs = f"kubectl -n {metadata.get('namespace', 'default')} logs {metadata['name']} -c {status['name']}"
    return f"{text}: see `{logs}`"


def _quoted(report: Json) -> str:
    return ": ".join(filter(None, [report.get("reason"), report.get("message")]))
