"""Quotes what keeps a pod from running, other than its images, without I/O."""

from collections.abc import Sequence
from typing import Final

from kubectl_spegel_gossip.kubectl import Json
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


def other_wait(pod: Json, events: Sequence[Json]) -> str:
    """Quote what keeps a pod from running although it does not wait for an image, if anything does."""
    status = pod["status"]
    if status.get("phase") == "Failed" and status.get("reason"):
        return _quoted(status)
    if status.get("phase") == "Succeeded":
        return ""
    if obstacle := sandbox_obstacle(pod, own_events(pod, events)):
        return _quoted(obstacle)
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
    conditions = {one["type"]: one["status"] for one in pod["status"].get("conditions", [])}
    has_sandbox = conditions.get("PodReadyToStartContainers") == "True"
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
