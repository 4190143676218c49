"""Reads the kubelet's account of a pod's pulls from the pod's status and events, without I/O.

The status decides whether an image has arrived, and the events only add times and causes. Any event can be
missing: they expire, and the kubelet drops most of a pod's events after about 25 of one type.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from kubectl_spegel_gossip.kubectl import Json, unix_time
from kubectl_spegel_gossip.obstacles import crash_of, sandbox_obstacle, start_error_of
from kubectl_spegel_gossip.pod_facts import first_at, last_at, own_events, run_times, waits_for
from kubectl_spegel_gossip.pull_error import unwrapped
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
_AFTER_PULL = re.compile(r"(?:Create|Run)Container\w*Error|\w+HookError")
"""The reasons for which a container waits right after it has got its image."""

_NAMED_IMAGE = re.compile(r'(?<!inspect )image (?:tag )?"([^"\\]+)"')
"""A name with an escape, as for an invisible character, does not match."""

_SANDBOX_IMAGE = re.compile(r'failed to (?:get sandbox|pull) image "([^"]+)": (.*)', re.DOTALL)
_STATUS_KINDS: Final = ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
_SECRET_NAMES = re.compile(r"pull secrets \(([^)]*)\)")
_ERROR_EVENTS: Final = frozenset({"Failed", "InspectFailed", "ErrImageNeverPull"})

_PULLED_IN = re.compile(r'" in (\S+) \((\S+) including waiting\)(?:\. Image size: (\d{1,20}))?')
_GO_DURATION = re.compile(r"(\d{1,20}(?:\.\d{1,20})?)(h|ms|m|s)")
_SECONDS: Final = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}


class PullState(StrEnum):
    WAITING = "waiting"
    """The kubelet has not come to this image yet."""

    PULLING = "pulling"
    PULLED = "pulled"
    PRESENT = "present"
    """The image was on the node, so the kubelet pulled nothing."""

    FAILED = "failed"
    UNKNOWN = "unknown"
    """The pull or its pod is over, but no event tells how the pull went."""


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
    report: str = ""
    """The kubelet's whole message about the last failed attempt."""

    failed_at: float | None = None
    """The time of the last event about a failed attempt, or else of the pod's creation."""

    retried_at: float | None = None
    """When an attempt began after that event. The status keeps the old error until that attempt ends."""

    is_abandoned: bool = False
    """Whether the pod has ended, and nothing shows that the image had arrived by then."""

    has_crashed: bool = False
    """Whether a container of this image is down after an error, even if its program has never run."""

    start_error: str = ""
    """containerd's message, if it cannot create or start a container of this image."""

    size: int | None = None

    @property
    def error(self) -> str:
        return unwrapped(self.report) or self.report

    def waited(self, now: float) -> float | None:
        """Return for how many seconds the kubelet has waited for the image, if that is known."""
        if self.state in {PullState.PULLED, PullState.PRESENT}:
            return self.retrying + self.queued + self.seconds
        is_unfinished = self.state in {PullState.PULLING, PullState.FAILED} and not self.is_abandoned
        return max(0.0, now - self.began_at) if is_unfinished and self.began_at is not None else None


def pulls_of(pod: Json, events: Sequence[Json]) -> list[KubeletPull]:
    """Return one pull for each image of the pod, in the order in which the kubelet needs them."""
    spec, own = pod["spec"], own_events(pod, events)
    users: dict[str, list[str]] = {}
    for volume in spec.get("volumes", []):
        if "image" in volume:
            users.setdefault(volume["image"]["reference"], [])
    for kind in ("initContainers", "containers", "ephemeralContainers"):
        for container in spec.get(kind, []):
            users.setdefault(container["image"], []).append(container["name"])
    pulls = [_pull(pod, KubeletPull(image=image, containers=names), own) for image, names in users.items()]
    obstacle = sandbox_obstacle(pod, own)
    if obstacle and (sandbox := _SANDBOX_IMAGE.search(obstacle["message"])):
        failed = KubeletPull(
            image=sandbox[1],
            containers=[],
            is_sandbox=True,
            state=PullState.FAILED,
            began_at=first_at(obstacle),
            failures=obstacle.get("count") or 1,
            failed_at=last_at(obstacle),
            report=sandbox[2],
        )
        return [failed, *pulls]
    return pulls


def missing_pull_secrets(pod: Json, events: Sequence[Json]) -> list[str]:
    """Return the pull secrets that the kubelet did not find, unless a later pull failed with all of them."""
    own = own_events(pod, events)
    reports = [one for one in own if one.get("reason") == "FailedToRetrieveImagePullSecret"]
    if not reports:
        return []
    latest = max(reports, key=last_at)
    failed_at = max((last_at(one) for one in own if one.get("reason") == "Failed"), default=0.0)
    names = _SECRET_NAMES.search(latest.get("message", ""))
    return names[1].split(", ") if names and failed_at <= last_at(latest) + SECRET_EVENT_LEAD else []


def _pull(pod: Json, pull: KubeletPull, pod_events: Sequence[Json]) -> KubeletPull:
    every_status = [one for kind in _STATUS_KINDS for one in pod["status"].get(kind, [])]
    statuses = [one for one in every_status if one["name"] in pull.containers]
    changed_at = _changed_at(pull, statuses, pod_events)
    events = [one for one in _about(pull.image, pod_events) if last_at(one) >= changed_at]
    errors = [one for one in events if one.get("reason") in _ERROR_EVENTS]
    starts = [at for one in statuses for at in run_times(one, "startedAt") if at >= changed_at]
    if changed_at and not starts:  # The status still describes a container of the earlier image.
        statuses = [one for one in statuses if _AFTER_PULL.fullmatch(waits_for(one))]
    start_error = next(filter(None, map(start_error_of, statuses)), "")
    pull = replace(
        _with_attempts(pull, events, errors),
        image_id=next((one["imageID"] for one in statuses if one.get("imageID")), ""),
        has_crashed=bool(start_error) or any(map(crash_of, statuses)),
        start_error=start_error,
    )
    phase = pod["status"].get("phase")
    for status in every_status:
        if _has_pull_error(status) and _awaited_image(pod, status, pod_events) == pull.image:
            pull = replace(pull, is_abandoned=phase == "Failed")
            return _failed(pod, pull, [status], _report_in(status, pull))
    if (changed_at or starts) and _fails_restart(pod, pull, statuses, events):
        return _failed(pod, pull, statuses, pull.report)
    started_at = min(starts, default=None)
    if started_at is not None and any(one.get("restartCount") for one in statuses):
        # A restart pulls again, and its events may be the only ones that got through.
        events = [one for one in events if first_at(one) <= started_at]
    pulled = [one for one in events if one.get("reason") == "Pulled"]
    # Another container of the pod may have found the image present within the same second.
    if event := next((one for one in pulled if "already present" not in one["message"]), None):
        return _succeeded(pull, event, has_retried=any(first_at(one) <= first_at(event) for one in errors))
    if pulled and pull.began_at is None and not _may_have_expired(pod, pod_events, statuses):
        return replace(pull, state=PullState.PRESENT)
    has_arrived = (
        bool(pulled or pull.image_id or started_at)
        or any(_AFTER_PULL.fullmatch(why) or why == "CrashLoopBackOff" for why in map(waits_for, statuses))
        or (not pull.containers and phase in {"Running", "Succeeded"})
    )
    if not has_arrived:
        return _without_image(pod, pull, statuses)
    # The status knows only a container's last two runs.
    is_first_start = all(one.get("restartCount", 0) < len(run_times(one, "startedAt")) for one in statuses)
    if is_first_start and started_at and pull.began_at and pull.began_at <= started_at:
        return _estimated(pull, events, began_at=pull.began_at, started_at=started_at)
    began_at = unix_time(pod["status"].get("startTime") or pod["metadata"]["creationTimestamp"])
    return replace(pull, state=PullState.UNKNOWN, began_at=began_at, ended_at=started_at)


def _without_image(pod: Json, pull: KubeletPull, statuses: Sequence[Json]) -> KubeletPull:
    """When a pod ends, the kubelet replaces a pull's error in the status, so only the events have it."""
    if pod["status"].get("phase") != "Failed":
        return pull if pull.began_at is None else replace(pull, state=PullState.PULLING)
    pull = replace(pull, is_abandoned=True, state=PullState.UNKNOWN)
    return _failed(pod, pull, statuses, pull.report) if pull.failures else pull


def last_pull_error(events: Sequence[Json]) -> str:
    """Return the error of a pod's last pull, from its events alone, or "" unless that pull has failed."""
    ends = [one for one in events if one.get("reason") in {"Pulled", *_ERROR_EVENTS}]
    last = max((one for one in ends if 'image "' in one.get("message", "")), key=last_at, default=None)
    return "" if last is None or last["reason"] == "Pulled" else str(last["message"])


def _about(image: str, events: Sequence[Json]) -> list[Json]:
    return [one for one in events if f'"{image}"' in one.get("message", "")]


def _changed_at(pull: KubeletPull, statuses: Sequence[Json], events: Sequence[Json]) -> float:
    """Return when a container that had run another image was given this one, or else 0."""
    notices = tuple(f"Container {name} definition changed" for name in pull.containers)
    times = [last_at(one) for one in events if one.get("message", "").startswith(notices)]
    # The status can also have another name for the same image. But then no pull began after the start.
    if statuses and all(not _is_same(one.get("image", pull.image), pull.image) for one in statuses):
        starts = [at for one in statuses for at in run_times(one, "startedAt")]
        began_at = min(map(first_at, _about(pull.image, events)), default=0.0)
        times += [began_at] if starts and began_at > max(starts) + 1 and not times else []
    return max(times, default=0.0)


def _is_same(image: str, other: str) -> bool:
    """Compare names as containerd completes them. It drops a tag that stands before a digest."""
    return len({re.sub(r":[^/@]*@", "@", full_name(one)) for one in (image, other)}) == 1


def _with_attempts(pull: KubeletPull, events: Sequence[Json], errors: Sequence[Json]) -> KubeletPull:
    attempts = [one for one in events if one.get("reason") == "Pulling"]
    pull = replace(pull, began_at=first_at(attempts[0]) if attempts else None)
    if not errors:
        return pull
    last = max(errors, key=last_at)
    return replace(
        pull,
        failures=sum(one.get("count") or 1 for one in errors),
        report=last["message"],
        failed_at=last_at(last),
        retried_at=max((at for at in map(last_at, attempts) if at > last_at(last)), default=None),
    )


def _fails_restart(pod: Json, pull: KubeletPull, statuses: Sequence[Json], events: Sequence[Json]) -> bool:
    """Return whether a pull has failed since the container's last start, and none has succeeded after it.

    The status then shows the last run, or alternates between the pull's error and CrashLoopBackOff.
    """
    if pull.failed_at is None or pod["status"].get("phase") in {"Succeeded", "Failed"}:
        return False
    pulled_at = max((last_at(one) for one in events if one.get("reason") == "Pulled"), default=0.0)
    has_image = any(_AFTER_PULL.fullmatch(waits_for(one)) for one in statuses)
    has_started_since = any(at >= pull.failed_at for one in statuses for at in run_times(one, "startedAt"))
    return pull.failed_at > pulled_at and not (has_image or has_started_since)


def _has_pull_error(status: Json) -> bool:
    """If the kubelet cannot even begin a pull, as with an invalid pull secret, its error is the reason."""
    return waits_for(status) in _PULL_ERRORS or " " in waits_for(status)


def _awaited_image(pod: Json, status: Json, events: Sequence[Json]) -> str:
    """Return the image whose error a container's status shows.

    That may be one of its volumes, or an image that the container had before its last change.
    """
    spec = pod["spec"]
    kinds = ("initContainers", "containers", "ephemeralContainers")
    container = next(one for kind in kinds for one in spec.get(kind, []) if one["name"] == status["name"])
    mounted = {one["name"] for one in container.get("volumeMounts", [])}
    volumes = [one for one in spec.get("volumes", []) if "image" in one and one["name"] in mounted]
    images: list[str] = [container["image"], *(one["image"]["reference"] for one in volumes)]
    errors = sorted((one for one in events if one.get("reason") in _ERROR_EVENTS), key=last_at, reverse=True)
    if named := _NAMED_IMAGE.search(status["state"]["waiting"].get("message", "")):
        if same := [image for image in images if _is_same(image, named[1])]:
            return same[0]
        # Only an event shows that the name is an earlier image, and not another spelling of a current one.
        if any(not any(_about(image, [one]) for image in images) for one in _about(named[1], events)):
            return named[1]
    return next((image for error in errors for image in images if _about(image, [error])), images[0])


def _report_in(status: Json, pull: KubeletPull) -> str:
    """During the back-off, an older kubelet leaves the error out of the status. An event may have it."""
    waiting = status["state"]["waiting"]
    message: str = waiting.get("message", "")
    return message if unwrapped(message) else pull.report or message or waiting["reason"]


def _failed(pod: Json, pull: KubeletPull, statuses: Sequence[Json], report: str) -> KubeletPull:
    # A container that has run before waits only since that run ended.
    ends = [at for one in statuses for at in run_times(one, "finishedAt")]
    return replace(
        pull,
        state=PullState.FAILED,
        report=report,
        began_at=max(filter(None, [pull.began_at, *ends]), default=None),
        failed_at=pull.failed_at or unix_time(pod["metadata"]["creationTimestamp"]),
    )


def _estimated(
    pull: KubeletPull, events: Sequence[Json], *, began_at: float, started_at: float
) -> KubeletPull:
    """Return a pull that ended by the time its container started. It was retried until its last event."""
    attempts = (last_at(one) for one in events if one.get("reason") in {"Pulling", "Failed", "BackOff"})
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
    return has_restarted and last_at(events[-1]) - unix_time(pod["metadata"]["creationTimestamp"]) > EVENT_TTL


def _succeeded(pull: KubeletPull, event: Json, *, has_retried: bool) -> KubeletPull:
    ended_at = first_at(event)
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
