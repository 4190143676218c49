"""Reads the kubelet's account of a pod's pulls from the pod's status and events, without I/O.

The status decides whether an image has arrived, and the events only add times and causes. Any event can be
missing: they expire, and the kubelet drops most of a pod's events after about 25 of one type.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from kubectl_spegel_gossip.kubectl import Json, unix_time
from kubectl_spegel_gossip.pull_secrets import full_name

EVENT_TTL: Final = 3600.0
"""Seconds for which an API server keeps events by default."""

SECRET_EVENT_LEAD: Final = 60.0
"""Seconds by which the event about a missing pull secret may precede the failure that it explains."""

_PULL_ERRORS: Final = frozenset(
    {
        "ErrImagePull",
        "ImagePullBackOff",
        "ErrImageNeverPull",
        "InvalidImageName",
        "ImageInspectError",
        "RegistryUnavailable",
        "SignatureValidationFailed",
    }
)
_AFTER_PULL = re.compile(r"CrashLoopBackOff|(?:Create|Run)Container\w*Error|\w+HookError")
"""The reasons for which a container waits although it has its image."""

_SANDBOX_IMAGE = re.compile(r'failed to (?:get sandbox|pull) image "([^"]+)": (.*)', re.DOTALL)
_STATUS_KINDS: Final = ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
_COMBINED: Final = "(combined from similar events)"
_SECRET_NAMES = re.compile(r"pull secrets \(([^)]*)\)")
_ERROR_EVENTS: Final = frozenset({"Failed", "InspectFailed", "ErrImageNeverPull"})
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

_PULLED_IN = re.compile(r'" in (\S+) \((\S+) including waiting\)(?:\. Image size: (\d{1,20}))?')
_GO_DURATION = re.compile(r"(\d{1,20}(?:\.\d{1,20})?)(h|ms|m|s)")
_SECONDS: Final = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_WRAPPING = re.compile(
    r'(?:\(combined from similar events\)|Back-off pulling image "[^"]*"|ErrImagePull'
    r'|[Ff]ailed to (?:pull image|pull and unpack image|resolve reference) "[^"]*")(?:: |$)'
    r"|rpc error: code = \w+ desc = "
)
"""What the kubelet and containerd put in front of the cause of a failed pull."""


class PullState(StrEnum):
    WAITING = "waiting"
    """The kubelet has not come to this image yet."""

    PULLING = "pulling"
    PULLED = "pulled"
    PRESENT = "present"
    """The image was on the node, so the kubelet pulled nothing."""

    FAILED = "failed"
    UNKNOWN = "unknown"
    """The pull is over, but no event tells how it went."""


@dataclass(frozen=True, kw_only=True)
class KubeletPull:
    """The first pull of one image for a pod. Later ones, when a container restarts, download nothing."""

    image: str
    containers: Sequence[str]
    image_id: str = ""
    """The image's name with its digest, once a container has been created from it."""

    is_sandbox: bool = False
    """Whether this is containerd's `pause` image, which is listed only if its pull keeps the pod waiting."""

    state: PullState = PullState.WAITING
    began_at: float | None = None
    ended_at: float | None = None
    """Without events, these two enclose the pull: they are the start of the pod and of the container."""

    seconds: float = 0.0
    """The duration of the attempt that succeeded."""

    queued: float = 0.0
    """Seconds that this attempt waited for other pulls."""

    retrying: float = 0.0
    """Seconds that failed attempts and the back-off after them took."""

    is_estimate: bool = False
    """Whether the container's start stands in for the end of the pull, whose event is missing."""

    failures: int = 0
    error: str = ""
    size: int | None = None

    def waited(self, now: float) -> float | None:
        """Return for how many seconds the kubelet has waited for the image, if that is known."""
        if self.state in {PullState.PULLED, PullState.PRESENT}:
            return self.retrying + self.queued + self.seconds
        is_unfinished = self.state in {PullState.PULLING, PullState.FAILED}
        return max(0.0, now - self.began_at) if is_unfinished and self.began_at is not None else None


def pulls_of(pod: Json, events: Sequence[Json]) -> list[KubeletPull]:
    """Return one pull for each image of the pod, in the order in which the kubelet needs them."""
    spec, own = pod["spec"], _own_events(pod, events)
    users: dict[str, list[str]] = {}
    for volume in spec.get("volumes", []):
        if "image" in volume:
            users.setdefault(volume["image"]["reference"], [])
    for kind in ("initContainers", "containers", "ephemeralContainers"):
        for container in spec.get(kind, []):
            users.setdefault(container["image"], []).append(container["name"])
    pulls = [_pull(pod, KubeletPull(image=image, containers=names), own) for image, names in users.items()]
    obstacle = _obstacle(pod, own)
    if obstacle and (sandbox := _SANDBOX_IMAGE.search(obstacle["message"])):
        failed = KubeletPull(
            image=sandbox[1],
            containers=[],
            is_sandbox=True,
            state=PullState.FAILED,
            began_at=_first_at(obstacle),
            failures=obstacle.get("count") or 1,
            error=_cause(sandbox[2]),
        )
        return [failed, *pulls]
    return pulls


def other_wait(pod: Json, events: Sequence[Json]) -> str:
    """Quote what keeps a pod from starting although it does not wait for an image, if anything does."""
    status = pod["status"]
    if status.get("phase") == "Failed" and status.get("reason"):
        return _quoted(status)
    if status.get("phase") != "Pending":
        return ""
    if obstacle := _obstacle(pod, _own_events(pod, events)):
        return _quoted(obstacle)
    for kind, noun in (("initContainerStatuses", "init container"), ("containerStatuses", "container")):
        sidecars = {one["name"] for one in pod["spec"].get("initContainers", []) if one.get("restartPolicy")}
        for one in status.get(kind, []):
            state = one["state"]
            if state.get("waiting", {}).get("message"):
                return f"{noun} {one['name']}: {_quoted(state['waiting'])}"
            is_done = state.get("terminated", {}).get("exitCode") == 0
            is_ready = one["name"] in sidecars and one.get("started")
            if kind == "initContainerStatuses" and "waiting" not in state and not (is_done or is_ready):
                return f"{noun} {one['name']} has not {'started' if one['name'] in sidecars else 'completed'}"
    return ""


def _quoted(report: Json) -> str:
    return ": ".join(filter(None, [report.get("reason"), report.get("message")]))


def _obstacle(pod: Json, events: Sequence[Json]) -> Json | None:
    """Return the kubelet's latest warning about a pod that has no sandbox, such as one about a volume."""
    conditions = {one["type"]: one["status"] for one in pod["status"].get("conditions", [])}
    has_sandbox = conditions.get("PodReadyToStartContainers") == "True"
    if has_sandbox or pod["status"].get("phase") not in {"Pending", "Running"}:
        return None
    # That condition can lag, or be turned off. So a later pull or start also shows that the sandbox exists.
    of_kubelet = [one for one in events if one.get("reason") not in _NO_OBSTACLES]
    latest = max(reversed(of_kubelet), key=_last_at, default=None)
    is_obstacle = latest and latest.get("type") == "Warning" and not latest["involvedObject"].get("fieldPath")
    return latest if is_obstacle else None


def missing_pull_secrets(pod: Json, events: Sequence[Json]) -> list[str]:
    """Return the pull secrets that the kubelet did not find, unless a later pull failed with all of them."""
    own = _own_events(pod, events)
    reports = [one for one in own if one.get("reason") == "FailedToRetrieveImagePullSecret"]
    if not reports:
        return []
    latest = max(reports, key=_last_at)
    failed_at = max((_last_at(one) for one in own if one.get("reason") == "Failed"), default=0.0)
    names = _SECRET_NAMES.search(latest.get("message", ""))
    return names[1].split(", ") if names and failed_at <= _last_at(latest) + SECRET_EVENT_LEAD else []


def _own_events(pod: Json, events: Sequence[Json]) -> list[Json]:
    # Events outlive their pod, and the next pod may have the same name. A static pod has a second UID.
    metadata = pod["metadata"]
    uids = {metadata["uid"], metadata.get("annotations", {}).get("kubernetes.io/config.mirror")}
    return sorted((one for one in events if one["involvedObject"].get("uid", "") in uids), key=_first_at)


def _pull(pod: Json, pull: KubeletPull, pod_events: Sequence[Json]) -> KubeletPull:
    every_status = [one for kind in _STATUS_KINDS for one in pod["status"].get(kind, [])]
    statuses = [one for one in every_status if one["name"] in pull.containers]
    events = [one for one in pod_events if f'"{pull.image}"' in one.get("message", "")]
    errors = [one for one in events if one.get("reason") in _ERROR_EVENTS]
    pull = replace(
        pull,
        image_id=next((one["imageID"] for one in statuses if one.get("imageID")), ""),
        began_at=next((_first_at(one) for one in events if one.get("reason") == "Pulling"), None),
        failures=sum(one.get("count") or 1 for one in errors),
        error=_cause(max(errors, key=_last_at)["message"]) if errors else "",
    )
    for status in every_status:
        if _waits_for(status) in _PULL_ERRORS and _awaited_image(pod, status, pod_events) == pull.image:
            return _failed(pull, status)
    started_at = min((at for one in statuses for at in _run_times(one, "startedAt")), default=None)
    if started_at is not None and any(one.get("restartCount") for one in statuses):
        # A restart pulls again, and its events may be the only ones that got through.
        events = [one for one in events if _first_at(one) <= started_at]
    pulled = [one for one in events if one.get("reason") == "Pulled"]
    # Another container of the pod may have found the image present within the same second.
    if event := next((one for one in pulled if "already present" not in one["message"]), None):
        return _succeeded(pull, event, has_retried=any(_first_at(one) <= _first_at(event) for one in errors))
    if pulled and pull.began_at is None and not _may_have_expired(pod, pod_events, statuses):
        return replace(pull, state=PullState.PRESENT)
    phase = pod["status"].get("phase")
    has_arrived = (
        bool(pulled or pull.image_id or started_at)
        or any(_AFTER_PULL.fullmatch(_waits_for(one)) for one in statuses)
        or (not pull.containers and phase in {"Running", "Succeeded"})
    )
    if not has_arrived and pull.began_at is None:
        return pull
    if not has_arrived and phase != "Failed":
        return replace(pull, state=PullState.PULLING)
    # The status knows only a container's last two runs.
    is_first_start = all(one.get("restartCount", 0) < len(_run_times(one, "startedAt")) for one in statuses)
    if is_first_start and started_at and pull.began_at and pull.began_at <= started_at:
        return _estimated(pull, events, began_at=pull.began_at, started_at=started_at)
    began_at = unix_time(pod["status"].get("startTime") or pod["metadata"]["creationTimestamp"])
    return replace(pull, state=PullState.UNKNOWN, began_at=began_at, ended_at=started_at)


def _awaited_image(pod: Json, status: Json, events: Sequence[Json]) -> str:
    """Return the image whose error a container's status shows. That may be one of its volumes."""
    spec = pod["spec"]
    kinds = ("initContainers", "containers", "ephemeralContainers")
    container = next(one for kind in kinds for one in spec.get(kind, []) if one["name"] == status["name"])
    mounted = {one["name"] for one in container.get("volumeMounts", [])}
    volumes = [one for one in spec.get("volumes", []) if "image" in one and one["name"] in mounted]
    images: list[str] = [container["image"], *(one["image"]["reference"] for one in volumes)]
    errors = sorted((one for one in events if one.get("reason") in _ERROR_EVENTS), key=_last_at, reverse=True)
    for report in (status["state"]["waiting"], *errors):
        for image in images:
            if any(f'"{name}"' in report.get("message", "") for name in (image, full_name(image))):
                return image
    return images[0]


def _waits_for(status: Json) -> str:
    return str(status["state"].get("waiting", {}).get("reason", ""))


def _run_times(status: Json, field: str) -> list[float]:
    """Return a time of the container's current and previous run. One that could not start gives 1970."""
    runs = (*status["state"].values(), *status.get("lastState", {}).values())
    return [at for run in runs if run.get(field) and (at := unix_time(run[field])) > 0]


def _failed(pull: KubeletPull, status: Json) -> KubeletPull:
    waiting = status["state"]["waiting"]
    error = _cause(waiting.get("message", "")) or pull.error or waiting.get("message") or waiting["reason"]
    # A container that has run before waits only since that run ended.
    began_at = max(filter(None, [pull.began_at, *_run_times(status, "finishedAt")]), default=None)
    return replace(pull, state=PullState.FAILED, error=error, began_at=began_at)


def _estimated(
    pull: KubeletPull, events: Sequence[Json], *, began_at: float, started_at: float
) -> KubeletPull:
    """Return a pull that ended by the time its container started. It was retried until its last event."""
    attempts = (_last_at(one) for one in events if one.get("reason") in {"Pulling", "Failed", "BackOff"})
    retried_at = max((at for at in attempts if pull.failures and at <= started_at), default=began_at)
    return replace(
        pull,
        state=PullState.PULLED,
        is_estimate=True,
        ended_at=started_at,
        seconds=started_at - retried_at,
        retrying=retried_at - began_at,
    )


def _may_have_expired(pod: Json, events: Sequence[Json], statuses: Sequence[Json]) -> bool:
    """After a restart, the image is present because of a pull whose events may have expired."""
    has_restarted = any(status.get("restartCount") for status in statuses)
    return (
        has_restarted and _last_at(events[-1]) - unix_time(pod["metadata"]["creationTimestamp"]) > EVENT_TTL
    )


def _succeeded(pull: KubeletPull, event: Json, *, has_retried: bool) -> KubeletPull:
    ended_at = _first_at(event)
    if timed := _PULLED_IN.search(event["message"]):
        seconds, total, size = _go_duration(timed[1]), _go_duration(timed[2]), timed[3]
    else:
        seconds = total = ended_at - (pull.began_at or ended_at)
        size = None
    began_at = pull.began_at if has_retried and pull.began_at is not None else ended_at - total
    return replace(
        pull,
        state=PullState.PULLED,
        began_at=began_at,
        ended_at=ended_at,
        seconds=seconds,
        queued=max(0.0, total - seconds),
        retrying=max(0.0, ended_at - total - began_at) if has_retried else 0.0,
        size=int(size) if size else None,
    )


def _go_duration(text: str) -> float:
    """Parse a duration such as 1m2.5s. Units below a millisecond count as nothing."""
    return sum(float(number) * _SECONDS[unit] for number, unit in _GO_DURATION.findall(text))


def _cause(message: str) -> str:
    return _WRAPPING.sub("", message)


def _first_at(event: Json) -> float:
    # A combined event has the message of its latest occurrence, and the earlier ones concern other images.
    if event.get("message", "").startswith(_COMBINED) and event.get("lastTimestamp"):
        return unix_time(event["lastTimestamp"])
    return unix_time(
        event.get("firstTimestamp") or event.get("eventTime") or event["metadata"]["creationTimestamp"]
    )


def _last_at(event: Json) -> float:
    return unix_time(event["lastTimestamp"]) if event.get("lastTimestamp") else _first_at(event)
