"""Combines the kubelet's and the mirror's accounts of a pull into a source and one reason, without I/O."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from kubectl_spegel_gossip.causes import BY_CODE
from kubectl_spegel_gossip.failure import Answer, Evidence, explain_failure, explains_wait, in_words
from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.kubelet import KubeletPull, PullState
from kubectl_spegel_gossip.mirror_account import MirrorAccount
from kubectl_spegel_gossip.output import PROGRAM, format_bytes, format_count, format_names, format_seconds
from kubectl_spegel_gossip.pod_login import PodLogin

SLOW_SECONDS: Final = 10.0
"""A wait of this length gets a reason. `doctor IMAGE` uses the same limit."""

TIME_TOLERANCE: Final = 2.0
"""Seconds by which the two accounts may differ. Kubernetes rounds its times down to whole seconds."""

_PULL_IN_PARALLEL: Final = (
    "set serializeImagePulls: false in the kubelet's configuration, or raise maxParallelImagePulls"
)
_PULL_EARLIER: Final = f"pull it before pods need it, with `{PROGRAM} prefetch` or the chart's warmUpdates"
_NO_COMMAND: Final = Answer(
    reason="neither the image nor the pod names a command",
    remedy="check that the name is that of a container image, and not of an artifact such as a Helm chart; "
    "otherwise set the container's `command`",
)
_NEW_POD: Final = "this pod has ended, so only a new pod makes another attempt"
_NOT_BEGUN: Final = Answer(reason="nothing shows yet whether the node can get this image")
_ABANDONED: Final = Answer(
    reason="the pod has ended, and nothing shows that this image had arrived",
    remedy=f"to test whether the node can get the image, run `{PROGRAM} doctor IMAGE --node NODE`",
)


@dataclass(frozen=True, kw_only=True)
class Diagnosis:
    """One image in the output of `why`. The fields are JSON keys: they are added, never renamed."""

    image: str
    containers: Sequence[str]
    state: PullState
    level: str
    waited_s: float | None
    is_estimate: bool
    is_abandoned: bool
    source: str
    upstream: int | None
    peers: int | None
    senders: Sequence[str]
    reason: str
    remedy: str
    error: str
    cause: str
    asked_with: str
    registry_error: str
    is_inferred: bool
    is_sandbox: bool
    bypass: str
    bypass_remedy: str
    findings: Sequence[Json]


def diagnose(
    pull: KubeletPull, mirror: MirrorAccount, *, node: str, read_login: Callable[[], PodLogin]
) -> Diagnosis:
    record, waited = record_of(pull, mirror), pull.waited(mirror.now)
    evidence = Evidence(pull=pull, mirror=mirror, node=node, read_login=read_login)
    level, answer, unhelped = "ok", Answer(), Answer()
    findings: Sequence[Json] = []
    if pull.state is PullState.FAILED:
        level, answer = "fail", explain_failure(evidence)
        if pull.is_abandoned:
            answer = replace(answer, remedy="; ".join(filter(None, [answer.remedy, _NEW_POD])))
        if not evidence.cause.is_before_pull:
            unhelped, findings = _why_peers_did_not_help(mirror, node), mirror.plain_findings
    elif pull.is_abandoned or pull.state is PullState.WAITING:
        level, answer = "warn", _ABANDONED if pull.is_abandoned else _NOT_BEGUN
    elif pull.has_crashed and (platform := mirror.explained.get("foreign_platform")):
        level, answer = "fail", in_words(BY_CODE["platform"], evidence)
        answer = replace(answer, reason=f"{answer.reason}, but for {platform}")
    elif pull.start_error and (artifact_type := mirror.explained.get("artifact_type")):
        reason = f"the name belongs to an artifact of the type {artifact_type}, and not to a container image"
        level, answer = "fail", Answer("not-an-image", reason, "check the repository and the tag")
    elif pull.start_error.endswith("no command specified"):
        level, answer = "warn", _NO_COMMAND
    elif (waited or _duration(record)) >= SLOW_SECONDS:
        level, answer = "warn", Answer("", *_why_slow(evidence, record))
        findings = mirror.plain_findings if record or pull.state is PullState.PULLING else []
    elif record is None and (bypass := _bypass(pull, mirror, record)):
        level, answer = "warn", Answer("", bypass["why"], bypass["remedy"])
    return Diagnosis(
        image=pull.image,
        containers=pull.containers,
        state=pull.state,
        level=level,
        waited_s=None if waited is None else round(waited, 3),
        is_estimate=pull.is_estimate,
        is_abandoned=pull.is_abandoned,
        source=_source(pull, mirror, record),
        upstream=record["upstream"] if record else None,
        peers=record["peers"] if record else None,
        senders=record["senders"] if record else [],
        reason=answer.reason,
        remedy=answer.remedy,
        error=pull.error,
        cause=answer.cause,
        asked_with=answer.asked_with,
        registry_error=answer.registry_error,
        is_inferred=answer.is_inferred,
        is_sandbox=pull.is_sandbox,
        bypass=unhelped.reason,
        bypass_remedy=unhelped.remedy,
        findings=findings,
    )


def record_of(pull: KubeletPull, mirror: MirrorAccount) -> Json | None:
    """Return the mirror's record of the image's download, unless it belongs to an earlier or a later pod."""
    record: Json | None = mirror.explained.get("pull")
    # Nothing says when an abandoned pull ended, so the record may be that of any later pod.
    if record is None or pull.began_at is None or pull.is_abandoned:
        return None
    is_earlier = mirror.now - record["age"] < pull.began_at - TIME_TOLERANCE
    return None if is_earlier or _is_later(record, pull, mirror.now) else record


def _is_later(record: Json, pull: KubeletPull, now: float) -> bool:
    return bool(now - record["age"] - record["seconds"] > (pull.ended_at or now) + TIME_TOLERANCE)


def _is_forgotten(pull: KubeletPull, mirror: MirrorAccount) -> bool:
    """Return whether the image has been removed since the pull, and with it any record of the download."""
    explained = mirror.explained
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
    return None if not has_begun or (record and record["peers"]) or is_past else mirror.bypass


def _why_peers_did_not_help(mirror: MirrorAccount, node: str) -> Answer:
    if mirror.absence:
        return Answer("", mirror.absence, f"see `{PROGRAM} doctor --node {node}`")
    bypass = mirror.bypass
    return Answer("", bypass["why"], bypass["remedy"]) if bypass else Answer()


def _source(pull: KubeletPull, mirror: MirrorAccount, record: Json | None) -> str:
    if pull.state is PullState.PRESENT:
        return "the image was already on the node"
    if pull.state is PullState.WAITING:
        return ""
    if record:
        return _recorded_source(pull, mirror, record)
    if pull.state is PullState.FAILED or pull.is_abandoned:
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
    if mirror.explained.get("warm") == "used":
        return "the image was already on the node, unpacked in advance"
    return "the mirror saw no download, so the layers were already on the node, or containerd bypassed it"


def _recorded_source(pull: KubeletPull, mirror: MirrorAccount, record: Json) -> str:
    parts = [_received(record, mirror.manifest_bytes)]
    if _head_start(pull, mirror):
        parts.append("the pull began before the mirror started")
    if why := record.get("gave_way"):
        parts.append(f"this node gave way to faster ones, because {why}")
    return "; ".join(parts)


def _received(record: Json, manifest_bytes: int) -> str:
    sources = {format_names(record["senders"]) or "peers": record["peers"]}
    # The registry sends the manifests by design, so their bytes alone are no failure to share.
    if not record["peers"] or record["upstream"] > manifest_bytes:
        sources["the registry"] = record["upstream"]
    largest_first = sorted(sources.items(), key=lambda source: -source[1])
    received = ", ".join(f"{format_bytes(size)} from {name}" for name, size in largest_first if size)
    return (received or "nothing") + (
        "" if record["state"] in {"whole", "unpacking", "failed"} else " so far"
    )


def _why_slow(evidence: Evidence, record: Json | None) -> tuple[str, str]:
    """Return the reason for the longest phase of the wait, and a remedy."""
    pull, mirror, node = evidence.pull, evidence.mirror, evidence.node
    download, unpacking = (record["seconds"], record["unpacking"]) if record else (0.0, 0.0)
    unexplained = (pull.waited(mirror.now) or 0.0) - pull.retrying - pull.queued - download - unpacking
    longest = max(pull.retrying, pull.queued, download, unpacking, unexplained)
    took = format_seconds(longest)
    is_end_unknown = pull.state is PullState.PULLING or pull.is_estimate
    if longest == pull.retrying or (longest == unexplained and is_end_unknown and pull.failures):
        failed = format_count(pull.failures, "failed attempt")
        if pull.is_estimate:
            failed, took = f"at least {failed}", "most of that time"
        failure = in_words(evidence.cause, evidence)
        reason = f"{failed} and the kubelet's back-off took {took}; in the last failure, {failure.reason}"
        is_solved = pull.state is not PullState.PULLING
        return (
            reason,
            "nothing for this pod, because a later attempt succeeded" if is_solved else failure.remedy,
        )
    if longest == pull.queued:
        return f"it waited {took} behind other pulls on the node", _PULL_IN_PARALLEL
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
    has_failed = mirror.explained.get("pull", {}).get("state") == "failed"
    has_begun = (record or "unfinished" in mirror.explained) and not has_failed
    if pull.state is PullState.PULLING and not has_begun and (others := mirror.explained.get("other_pulls")):
        # The kubelet's queue is at the newest one. The others may have failed unnoticed.
        reason = f"it waits in the kubelet's queue while the node pulls {others[-1]}"
        return reason, f"see `{PROGRAM} doctor {others[-1]} --node {node}`; to wait less, {_PULL_IN_PARALLEL}"
    if pull.state is PullState.PULLING and (probe := evidence.probe) and explains_wait(probe):
        return f"{probe['reason']}, according to a test", probe["remedy"]
    if found := mirror.causes("pace"):
        return found[0]["reason"], found[0]["remedy"]
    if record and longest == download:
        return _describe_download(record, mirror.manifest_bytes), _PULL_EARLIER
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


def _describe_download(record: Json, manifest_bytes: int) -> str:
    size, seconds = record["upstream"] + record["peers"], record["seconds"]
    pace = f"took {format_seconds(seconds)}, at {format_bytes(size / seconds)}/s"
    has_both_sources = record["peers"] and record["upstream"] > manifest_bytes
    if record.get("slowest_senders"):
        source = format_names(record["slowest_senders"])
    elif has_both_sources or record.get("registry_bound") or record["upstream"] > record["peers"]:
        source = "the registry"
    else:
        source = "peers"
    if not has_both_sources:
        return f"downloading {format_bytes(size)} from {source} {pace}"
    return f"downloading {format_bytes(size)} {pace}, and the longest wait was for {source}"
