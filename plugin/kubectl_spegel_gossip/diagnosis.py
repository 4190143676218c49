"""Combines the kubelet's and the mirror's accounts of a pull into a source and one reason, without I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.kubelet import KubeletPull, PullState
from kubectl_spegel_gossip.output import PROGRAM, format_bytes, format_count, format_names, format_seconds
from kubectl_spegel_gossip.refusals import BACKEND_REMEDY, POLICY_REMEDY, refusal_in

SLOW_SECONDS: Final = 10.0
"""A wait of this length gets a reason. `doctor IMAGE` uses the same limit."""

TIME_TOLERANCE: Final = 2.0
"""Seconds by which the two accounts may differ. Kubernetes rounds its times down to whole seconds."""

_DENIED = re.compile(r"(?i)\b(401|403|unauthorized|denied|authorization failed)\b")
_CHECK_LOGIN: Final = "check the image name and the pod's imagePullSecrets"
"""The remedy for a refusal, which `doctor IMAGE` gives too."""

_MAY_BE_HIDDEN: Final = "some registries also hide an image to which the imagePullSecrets give no access"

_SERVER_FAILURE = re.compile(r": 5\d\d\b|: EOF\b| timeout\b|deadline exceeded|connection re(set|fused)")
_NOT_FOUND = re.compile(r"([:@][\w.-]+| not found): not found$")
_CONDITIONS: Final = {
    "if the pull fails with `not found`, ": _NOT_FOUND,
    "if the pull fails with a server error or a timeout, ": _SERVER_FAILURE,
}
"""`doctor IMAGE` cannot see the pod's error, so its remedies for a private image have these conditions."""

_HIDDEN_ERROR: Final = "the mirror left this download to the registry"
"""containerd reports this response of the mirror, and not the registry's, if the mirror cannot redirect."""

_FIND_HIDDEN_ERROR: Final = (
    "the registry's policy may block the image, or its storage may be down; to see its message, pull the "
    "image with the pod's login on a machine without the mirror"
)

_PULL_EARLIER: Final = f"pull it before pods need it, with `{PROGRAM} prefetch` or the chart's warmUpdates"

_NO_CAUSE = re.compile(r" comes from the registry: |so it cannot test the registry")
"""Findings that explain neither a failure nor a delay: a bypass, and a CA that only the mirror lacks."""


@dataclass(frozen=True, kw_only=True)
class MirrorAccount:
    """What the mirror on the pod's node knows about one image."""

    started_at: float | None = None
    absence: str = ""
    """Why the mirror cannot be asked, if that is so."""

    is_forbidden: bool = False
    """Whether the user lacks the rights to ask the mirror, which says nothing about the mirror itself."""

    explained: Json | None = None
    """The output of `explain --json`."""

    now: float
    findings: Callable[[], Sequence[Json]] = tuple
    """Returns the problems that `doctor IMAGE` finds. That may probe the registry, so it runs on demand."""


@dataclass(frozen=True, kw_only=True)
class Diagnosis:
    """One image in the output of `why`. The fields are JSON keys: they are added, never renamed."""

    image: str
    containers: Sequence[str]
    state: PullState
    level: str
    waited_s: float | None
    is_estimate: bool
    source: str
    upstream: int | None
    peers: int | None
    senders: Sequence[str]
    reason: str
    remedy: str
    error: str


def diagnose(
    pull: KubeletPull, mirror: MirrorAccount, *, node: str, missing_secrets: Sequence[str] = ()
) -> Diagnosis:
    record, waited = record_of(pull, mirror), pull.waited(mirror.now)
    level, reason, remedy = "ok", "", ""
    if pull.state is PullState.FAILED:
        level, (reason, remedy) = "fail", _why_failed(pull, mirror, missing_secrets)
    elif (waited or _duration(record)) >= SLOW_SECONDS:
        level, (reason, remedy) = "warn", _why_slow(pull, mirror, record, node)
    elif record is None and (bypass := _bypass(pull, mirror, record)):
        level, reason, remedy = "warn", bypass["why"], bypass["remedy"]
    return Diagnosis(
        image=pull.image,
        containers=pull.containers,
        state=pull.state,
        level=level,
        waited_s=None if waited is None else round(waited, 3),
        is_estimate=pull.is_estimate,
        source=_source(pull, mirror, record),
        upstream=record["upstream"] if record else None,
        peers=record["peers"] if record else None,
        senders=record["senders"] if record else [],
        reason=reason,
        remedy=remedy,
        error=pull.error,
    )


def record_of(pull: KubeletPull, mirror: MirrorAccount) -> Json | None:
    """Return the mirror's record of the image's download, unless it belongs to an earlier or a later pod."""
    record: Json | None = (mirror.explained or {}).get("pull")
    if record is None or pull.began_at is None:
        return None
    is_earlier = mirror.now - record["age"] < pull.began_at - TIME_TOLERANCE
    return None if is_earlier or _is_later(record, pull, mirror.now) else record


def _is_later(record: Json, pull: KubeletPull, now: float) -> bool:
    return bool(now - record["age"] - record["seconds"] > (pull.ended_at or now) + TIME_TOLERANCE)


def _is_forgotten(pull: KubeletPull, mirror: MirrorAccount) -> bool:
    """Return whether the image has been removed since the pull, and with it any record of the download."""
    explained = mirror.explained or {}
    if record := explained.get("pull"):
        return _is_later(record, pull, mirror.now)
    return pull.state is not PullState.PULLING and not explained.get("stored", True)


def _duration(record: Json | None) -> float:
    return record["seconds"] + record["unpacking"] if record else 0.0


def _head_start(pull: KubeletPull, mirror: MirrorAccount) -> float:
    """Return by how many seconds the pull began before the mirror's container, or else 0."""
    if pull.began_at is None or mirror.started_at is None:
        return 0.0
    return max(0.0, mirror.started_at - pull.began_at - pull.retrying)


def _bypass(pull: KubeletPull, mirror: MirrorAccount, record: Json | None) -> Json | None:
    """Return the mirror's decision to leave the image to the registry, if the operator could change it."""
    has_begun = pull.state in {PullState.PULLING, PullState.PULLED}
    is_past = _head_start(pull, mirror) or _is_forgotten(pull, mirror)
    if not has_begun or (record and record["peers"]) or is_past:
        return None
    explained = mirror.explained or {}
    parts = [explained.get("tag", {}), *explained.get("parts", [])]
    decisions = [explained.get("resolution", {}), *(part.get("decision", {}) for part in parts)]
    return next((one for one in decisions if one.get("remedy")), None)


def _source(pull: KubeletPull, mirror: MirrorAccount, record: Json | None) -> str:
    if pull.state is PullState.PRESENT:
        return "the image was already on the node"
    if pull.state is PullState.WAITING:
        return ""
    if record:
        return _recorded_source(pull, mirror, record)
    if pull.state is PullState.FAILED:
        return ""
    if mirror.absence:
        return f"unknown, because {mirror.absence}"
    if head_start := _head_start(pull, mirror):
        subject = "the pod started" if pull.state is PullState.UNKNOWN else "the pull began"
        # An earlier mirror may have served the pull, and its record is gone.
        return (
            f"unknown, because {subject} {format_seconds(head_start)} before this node's mirror last started"
        )
    if mirror.is_forbidden:
        return ""
    if _is_forgotten(pull, mirror):
        return "unknown, because the mirror keeps only the last pull of each image that is on the node"
    if _bypass(pull, mirror, record):
        return "the registry, without the mirror"
    if pull.state is PullState.PULLING:
        return "nothing has arrived through the mirror yet"
    if (mirror.explained or {}).get("warm") == "used":
        return "the image was already on the node, unpacked in advance"
    return "the mirror saw no download, so the layers were already on the node, or containerd bypassed it"


def _recorded_source(pull: KubeletPull, mirror: MirrorAccount, record: Json) -> str:
    parts = [_received(record)]
    if _head_start(pull, mirror):
        parts.append("the pull began before the mirror started")
    if why := record.get("gave_way"):
        parts.append(f"this node gave way to faster ones, because {why}")
    return "; ".join(parts)


def _received(record: Json) -> str:
    sources = {
        format_names(record["senders"]) or "peers": record["peers"],
        "the registry": record["upstream"],
    }
    largest_first = sorted(sources.items(), key=lambda source: -source[1])
    received = ", ".join(f"{format_bytes(size)} from {name}" for name, size in largest_first if size)
    return (received or "nothing") + ("" if record["state"] in {"whole", "unpacking"} else " so far")


def _why_failed(pull: KubeletPull, mirror: MirrorAccount, missing_secrets: Sequence[str]) -> tuple[str, str]:
    """Prefer the mirror's probe of the registry, because containerd reports only the first host's error."""
    found = _mirror_reasons(mirror)
    suggestion = next((remedy for reason, remedy in found if reason.startswith("no node has")), None)
    causes = [cause for cause in found if not cause[0].startswith(("no node has", "the registry serves"))]
    fallback = _remedy_for(pull.error, otherwise="check the image name and the registry")
    reason, remedy = causes[0] if causes else (pull.error, fallback)
    refusal = refusal_in(pull.error)
    if refusal and refusal.cause:
        own_reason, own_remedy = refusal.cause
        is_confirmed = bool(causes) and remedy.startswith(own_remedy)
        return (reason, remedy) if is_confirmed else (own_reason, own_remedy)
    if remedy.startswith((POLICY_REMEDY, BACKEND_REMEDY)):
        return reason, remedy
    if _CHECK_LOGIN in remedy:
        if _SERVER_FAILURE.search(pull.error):
            return _behind_login(pull.error, reason, remedy)
        if missing_secrets:
            return describe_missing(missing_secrets)
        reason, remedy = _behind_login(pull.error, reason, remedy)
    return reason, suggestion or remedy


def _behind_login(error: str, reason: str, remedy: str) -> tuple[str, str]:
    """Correct the reason and remedy of a refused probe. It has no login, so the pod's `error` says more."""
    declare = [part for part in remedy.split("; ") if "outage start" in part]
    if _HIDDEN_ERROR in error:
        remedies = [_FIND_HIDDEN_ERROR, *(f"only after a server error, {part}" for part in declare)]
        return "the registry refused or failed a download, and its response is hidden", "; ".join(remedies)
    for condition, pattern in _CONDITIONS.items():
        if condition in remedy and pattern.search(error):
            return error, "; ".join([remedy.partition(condition)[2].partition("; ")[0], *declare])
    if _SERVER_FAILURE.search(error):
        return error, "check the registry and the network path to it"
    advice = _remedy_for(error, otherwise=_CHECK_LOGIN)
    if _NOT_FOUND.search(error):
        return error, "; ".join([advice, _MAY_BE_HIDDEN, *declare])
    refusal = refusal_in(error)
    if refusal and (refusal.message or refusal.status != 401):
        reason = f"the registry refused the pull ({refusal.quoted})"
    return reason, "; ".join([advice if refusal else _CHECK_LOGIN, *declare])


def describe_missing(secrets: Sequence[str]) -> tuple[str, str]:
    """Return the problem of a pod that names pull secrets that do not exist, and its remedy."""
    noun, pronoun = ("secrets", "them") if secrets[1:] else ("secret", "it")
    return (
        f"the kubelet did not find the pull {noun} {format_names(secrets)}",
        f"create {pronoun} in the pod's namespace, or correct the imagePullSecrets of the pod or its service "
        "account",
    )


def _remedy_for(error: str, *, otherwise: str) -> str:
    refusal = refusal_in(error)
    if refusal and refusal.cause:
        return refusal.cause[1]
    if refusal and refusal.status == 403:
        return (
            f"{_CHECK_LOGIN}, whether the registry's policy blocks the image, and whether the registry or a "
            "firewall blocks the node's address"
        )
    if _DENIED.search(error):
        return _CHECK_LOGIN
    if error.endswith("not found"):
        return "check the image name, and that it has been pushed; for a proxy cache, check its upstream"
    return otherwise


def _why_slow(pull: KubeletPull, mirror: MirrorAccount, record: Json | None, node: str) -> tuple[str, str]:
    """Return the reason for the longest phase of the wait, and a remedy."""
    download, unpacking = (record["seconds"], record["unpacking"]) if record else (0.0, 0.0)
    unexplained = (pull.waited(mirror.now) or 0.0) - pull.retrying - pull.queued - download - unpacking
    longest = max(pull.retrying, pull.queued, download, unpacking, unexplained)
    took = format_seconds(longest)
    is_end_unknown = pull.state is PullState.PULLING or pull.is_estimate
    if longest == pull.retrying or (longest == unexplained and is_end_unknown and pull.failures):
        failed = format_count(pull.failures, "failed attempt")
        if pull.is_estimate:
            failed, took = f"at least {failed}", "most of that time"
        remedy = _remedy_for(pull.error, otherwise="check the registry and the network path to it")
        return f"{failed} and the kubelet's back-off took {took}", remedy
    if longest == pull.queued:
        remedy = (
            "set serializeImagePulls: false in the kubelet's configuration, or raise maxParallelImagePulls"
        )
        return f"it waited {took} behind other pulls on the node", remedy
    if _head_start(pull, mirror) and not record:
        return (
            "the node's mirror was not running yet, or has restarted since",
            "if the node was new, hold pods back with the chart's startupTaint.addToNewNodes",
        )
    if mirror.absence:
        return mirror.absence, f"see `{PROGRAM} doctor`"
    duration = f"at most {took}" if pull.is_estimate else took
    if mirror.is_forbidden:
        size = f"{format_bytes(pull.size)} " if pull.size else ""
        reason = f"downloading and unpacking {size}took {duration}"
        if pull.state is PullState.PULLING:
            reason = "it is being downloaded or unpacked, or waits behind other pulls on the node"
        return reason, "ask an administrator to run this command, which shows where the time went"
    if _is_forgotten(pull, mirror):
        return f"downloading and unpacking took {duration}", _PULL_EARLIER
    if longest != unpacking and (bypass := _bypass(pull, mirror, record)):
        return f"it had to come from the registry, because {bypass['why']}", bypass["remedy"]
    if found := _mirror_reasons(mirror):
        return found[0]
    if record and longest == download:
        size = record["upstream"] + record["peers"]
        source = (
            "the registry"
            if record.get("registry_bound") or record["upstream"] > record["peers"]
            else "peers"
        )
        rate = format_bytes(size / download)
        reason = f"downloading {format_bytes(size)} from {source} took {took}, at {rate}/s"
        return reason, _PULL_EARLIER
    if record and longest == unpacking:
        return f"unpacking took {took}", "check the load on the node's disk and CPU"
    if pull.state is PullState.PULLING:
        return (
            "it waits behind other pulls on the node, or for the registry",
            f"see `{PROGRAM} top --node {node}`",
        )
    return (
        f"containerd spent {took} without a download through the mirror",
        f"see `{PROGRAM} doctor --node {node}`",
    )


def _mirror_reasons(mirror: MirrorAccount) -> list[tuple[str, str]]:
    """Return the causes and remedies of `doctor IMAGE`, without its description of the pull."""
    image = re.escape((mirror.explained or {}).get("image", ""))
    description = re.compile(rf"^the pull of {image} is unfinished after \d+ s: |[:;] {image}[ :].*")
    return [
        (description.sub("", finding["summary"]), finding["remedy"])
        for finding in mirror.findings()
        if not _NO_CAUSE.search(finding["summary"])
    ]
