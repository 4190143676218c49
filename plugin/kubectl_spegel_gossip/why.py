"""`why POD`: how each image of a pod arrived."""

import dataclasses
import difflib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import click

from kubectl_spegel_gossip import session
from kubectl_spegel_gossip.asking import Asking
from kubectl_spegel_gossip.causes import BY_CODE
from kubectl_spegel_gossip.diagnosis import SLOW_SECONDS, Diagnosis, diagnose, record_of
from kubectl_spegel_gossip.kubectl import ForbiddenError, Json, Kubectl, field_selector, unix_time
from kubectl_spegel_gossip.kubelet import (
    KubeletPull,
    PullState,
    last_pull_error,
    missing_pull_secrets,
    pulls_of,
)
from kubectl_spegel_gossip.mirror_account import MirrorAccount, Question, Reply
from kubectl_spegel_gossip.obstacles import (
    ending_of,
    node_trouble,
    other_wait,
    scheduling_obstacle,
    unexplained_wait,
)
from kubectl_spegel_gossip.output import (
    INDENT,
    PROGRAM,
    format_names,
    format_seconds,
    print_json,
    print_level,
    print_line,
    print_wrapped,
)
from kubectl_spegel_gossip.pod_login import SANDBOX_LOGIN, PodLogin, describe_missing, login_for
from kubectl_spegel_gossip.pull_error import unwrapped
from kubectl_spegel_gossip.releases import Mirror, NotInstalledError, Release, find_releases
from kubectl_spegel_gossip.startup_taint import TaintWait, scheduled_at, taint_wait, tainted_nodes
from kubectl_spegel_gossip.target import Target

MAX_OTHER_MIRRORS: Final = 2
"""Mirrors that are asked to test the registry for a node without one. One that has the image does not."""

FRESH_SECONDS: Final = 3.0
"""Time after the mirror's last answer at which its accounts are read again before they are shown."""

MAX_SPREAD_SECONDS: Final = 30.0
"""The same for the time between its answers about a pod's images, each of which may wait for a place."""

MAX_READINGS: Final = 3
"""How often the mirror's account is read. At the limit, the last one is shown with the pod as it was then."""

type _Findings = Callable[[Mirror, str, KubeletPull], Sequence[Json]]
type _Ask = Callable[[Mirror, Question], Reply]

_UNFINISHED: Final = frozenset({PullState.PULLING, PullState.FAILED})


def why(target: Target, pod: str, *, may_ask: bool, as_json: bool) -> int:
    """Return the exit code."""
    kubectl = target.kubectl
    if target.node:
        raise click.UsageError("omit --node, because `why` asks the pod's own node")
    found = _find_pod(kubectl, pod, target.namespace or kubectl.default_namespace)
    name, namespace = found["metadata"]["name"], found["metadata"]["namespace"]
    if not (node := found["spec"].get("nodeName")):
        cause = scheduling_obstacle(found)
        remedy = f"see `kubectl -n {namespace} describe pod {name}`"
        if "untolerated taint" in cause and (tainted := _tainted_nodes(target)):
            names = format_names(tainted)
            remedy = f"the startup taint is on {names}, and `{PROGRAM} doctor` says if it is overdue"
        raise click.ClickException(
            f"pod {name} has no node yet ({cause}), so no image is the cause: {remedy}"
        )
    found, events, accounts, diagnoses = _observe(target, found, Asking(kubectl).ask if may_ask else _decline)
    secrets = missing_pull_secrets(found, events or [])
    label, waiting_for = _obstacle(kubectl, found, events or [], diagnoses)
    held = _taint_wait(kubectl, found, node)
    note = _note_on_rights(has_events=events is not None, has_node=held is not None, accounts=accounts)
    if as_json:
        images = [dataclasses.asdict(diagnosis) for diagnosis in diagnoses]
        subject = {
            "pod": name,
            "namespace": namespace,
            "node": node,
            "startup_taint_s": held and held.seconds,
            "waiting_for": waiting_for,
        }
        print_json(subject | {"images": images, "missing_pull_secrets": secrets, "note": note})
    else:
        print_line(f"pod {namespace}/{name} on node {node}")
        if held and held.seconds:
            _print_taint_wait(kubectl, held, node)
        elif (unscheduled := _scheduling_wait(found)) >= SLOW_SECONDS:
            # A taint that was removed by hand leaves no event, so its wait shows only here.
            print_line(f"it waited {format_seconds(unscheduled)} to be scheduled, before any pull")
        if waiting_for:
            print_wrapped(f"{label}: ", waiting_for.replace("\n", " "))
        for diagnosis in diagnoses:
            print_diagnosis(diagnosis, has_events=events is not None)
        _print_missing(secrets, diagnoses)
        if note:
            print_line()
            print_wrapped("note: ", note)
    return int(any(diagnosis.level == "fail" for diagnosis in diagnoses))


def _decline(_mirror: Mirror, _question: Question) -> Reply:
    return Reply(obstacle="you gave --no-ask")


def _observe(
    target: Target, pod: Json, ask: _Ask
) -> tuple[Json, list[Json] | None, list[MirrorAccount], list[Diagnosis]]:
    """Return the pod, its events, and the mirror's account and the diagnosis of each pull, as of about now.

    A diagnosis can wait minutes for the mirror's test of the registry, and a pull can end meanwhile. So
    everything else is read again afterwards.
    """
    kubectl, node = target.kubectl, pod["spec"]["nodeName"]
    name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
    read_events = partial(
        kubectl.items_if_allowed, "events", field_selector("involvedObject.name", name), namespace=namespace
    )
    findings = _remembered_findings(kubectl)
    events = read_events()
    readings = 0
    while True:
        readings += 1
        pulls, secrets = pulls_of(pod, events or []), missing_pull_secrets(pod, events or [])
        accounts = _accounts(target.on_node(node), pulls, findings, ask)
        read_at = time.monotonic()
        diagnoses = [
            diagnose(pull, account, node=node, read_login=partial(_login, kubectl, pod, pull, secrets))
            for pull, account in zip(pulls, accounts, strict=True)
        ]
        is_fresh = time.monotonic() - read_at < FRESH_SECONDS and _spread(accounts) < MAX_SPREAD_SECONDS
        may_change = any(pull.state in {*_UNFINISHED, PullState.WAITING} for pull in pulls)
        later = kubectl.pod(name, namespace=namespace) if may_change and readings < MAX_READINGS else None
        if later is None or later["metadata"]["uid"] != pod["metadata"]["uid"]:
            return pod, events, accounts, diagnoses
        pod, events = later, read_events()
        if is_fresh and pulls_of(pod, events or []) == pulls:
            return pod, events, accounts, diagnoses


def _spread(accounts: Sequence[MirrorAccount]) -> float:
    times = [account.now for account in accounts if account.explained]
    return max(times) - min(times) if times else 0.0


def _obstacle(
    kubectl: Kubectl, pod: Json, events: Sequence[Json], diagnoses: Sequence[Diagnosis]
) -> tuple[str, str]:
    """Return a label, and what keeps the pod from being ready other than a pull, or ""."""
    if trouble := _node_trouble(kubectl, pod, events):
        return "its status may be out of date", trouble
    if ending := ending_of(pod):
        return "it has ended", ending
    states = {diagnosis.state for diagnosis in diagnoses}
    if states & _UNFINISHED:
        return "", ""
    fallback = "" if PullState.WAITING in states else unexplained_wait(pod)
    return "it is not waiting for an image", other_wait(pod, events) or fallback


def _node_trouble(kubectl: Kubectl, pod: Json, events: Sequence[Json]) -> str:
    status = pod["status"]
    is_ready = any(one["type"] == "Ready" and one["status"] == "True" for one in status.get("conditions", []))
    if is_ready or status.get("phase") in {"Succeeded", "Failed"}:
        return ""
    nodes = kubectl.items_if_allowed("nodes", field_selector("metadata.name", pod["spec"]["nodeName"]))
    if nodes == []:
        return f"node {pod['spec']['nodeName']} does not exist"
    return node_trouble(pod, events, nodes[0] if nodes else None)


def _login(kubectl: Kubectl, pod: Json, pull: KubeletPull, missing: Sequence[str]) -> PodLogin:
    if pull.is_sandbox:
        return SANDBOX_LOGIN
    secrets: dict[str, Json | None] = {}
    absent = list(missing)
    for name in filter(None, (one.get("name") for one in pod["spec"].get("imagePullSecrets", []))):
        try:
            secrets[name] = kubectl.secret(name, namespace=pod["metadata"]["namespace"])
        except click.ClickException:
            secrets[name] = None  # The Secrets only improve the answer.
            continue
        if secrets[name] is None and name not in absent:
            absent.append(name)
    return login_for(pull.image, secrets, missing=absent)


def _tainted_nodes(target: Target) -> list[str]:
    nodes = target.kubectl.items_if_allowed("nodes") or []
    return tainted_nodes(nodes, _visible_releases(target.kubectl)) if nodes else []


def _visible_releases(kubectl: Kubectl) -> Sequence[Release]:
    try:
        return find_releases(kubectl, None)
    except NotInstalledError, ForbiddenError:
        return []


def _scheduling_wait(pod: Json) -> float:
    return (scheduled_at(pod) or 0.0) - unix_time(pod["metadata"]["creationTimestamp"])


def _taint_wait(kubectl: Kubectl, pod: Json, node: str) -> TaintWait | None:
    """Return for how long the pod waited for the startup taint, or None if the user may not find out."""
    if _scheduling_wait(pod) <= 1:
        return TaintWait()
    nodes = kubectl.items_if_allowed("nodes", field_selector("metadata.name", node))
    events = kubectl.items_if_allowed(
        "events", field_selector("involvedObject.name", node), namespace="default"
    )
    if nodes is None or events is None:
        return None
    return taint_wait(pod, nodes[0], events) if nodes else TaintWait()


def _print_taint_wait(kubectl: Kubectl, wait: TaintWait, node: str) -> None:
    is_problem = wait.seconds >= SLOW_SECONDS and wait.has_timed_out(_visible_releases(kubectl))
    print_line()
    text = f"the pod waited {format_seconds(wait.seconds)} for the startup taint of {node}, before any pull"
    print_level("warn" if is_problem else "ok", text)
    if is_problem:
        remedy = (
            f"see `{PROGRAM} doctor --node {node}` if the mirror did not start; to wait less, lower "
            "the chart's startupTaint.timeoutSeconds"
        )
        print_wrapped(f"{INDENT}next:   ", remedy)


def _note_on_rights(*, has_events: bool, has_node: bool, accounts: Sequence[MirrorAccount]) -> str:
    gains = []
    if not has_node:
        gains.append("the right to list nodes and their events would add any wait for the startup taint")
    if not has_events:
        gains.append("the right to list events would add the waits and any missing pull secret")
    if any(account.is_forbidden for account in accounts):
        gains.append("the right to list and exec into the mirror's pods would add where the bytes came from")
    return "; ".join(gains)


def _find_pod(kubectl: Kubectl, text: str, namespace: str) -> Json:
    kind, _, name = text.rpartition("/")
    if kind not in {"", "po", "pod", "pods"} or not name:
        raise click.UsageError(
            f"{text!r} is not the name of a pod: give one from `kubectl get pods`, and its namespace with -n"
        )
    if pod := kubectl.pod(name, namespace=namespace):
        return pod
    elsewhere = kubectl.items_if_allowed("pods", field_selector("metadata.name", name))
    if elsewhere:
        remedy = f"add -n {elsewhere[0]['metadata']['namespace']}"
    elif error := _error_of_deleted(kubectl, name, namespace):
        remedy = error
    elif near := _similar_pods(kubectl, name, namespace):
        remedy = f"did you mean {near[0]}?"
    else:
        remedy = "find it with `kubectl get pods -A`, and give its namespace with -n"
    raise click.ClickException(f"there is no pod {name} in namespace {namespace}: {remedy}")


def _error_of_deleted(kubectl: Kubectl, name: str, namespace: str) -> str:
    """A Job deletes its pods when its deadline expires, but their events stay for a while."""
    events = kubectl.items_if_allowed(
        "events", field_selector("involvedObject.name", name), namespace=namespace
    )
    error = last_pull_error(events or [])
    return error and f"it has been deleted, and its last pull had failed: {error}"


def _similar_pods(kubectl: Kubectl, name: str, namespace: str) -> list[str]:
    try:
        names = kubectl.names("pods", namespace=namespace)
    except click.ClickException:
        return []
    return [one for one in names if one.startswith(f"{name}-")] or difflib.get_close_matches(name, names)


def _accounts(
    target: Target, pulls: Sequence[KubeletPull], findings: _Findings, ask: _Ask
) -> list[MirrorAccount]:
    """Return the mirror's account of each pull, or as much of it as the user's rights allow."""
    mirror = None
    try:
        mirror = target.own_mirror()
        if mirror is None or mirror.started_at is None:
            cluster = target.with_all_mirrors()
            return [_without_mirror(cluster, mirror, pull, findings) for pull in pulls]
        return [_account(target.kubectl, mirror, pull, findings, ask) for pull in pulls]
    except ForbiddenError:
        started_at = mirror.started_at if mirror else None
        return [MirrorAccount(started_at=started_at, is_forbidden=True, now=time.time())] * len(pulls)


def _without_mirror(
    target: Target, mirror: Mirror | None, pull: KubeletPull, findings: _Findings
) -> MirrorAccount:
    """Have other nodes test the registry, since containerd reports only that it cannot reach the mirror."""
    others = [one for release in target.releases for one in release.running][:MAX_OTHER_MIRRORS]

    def probes() -> Sequence[Json]:
        for other in others:
            found = findings(other, _with_tag(pull.image), pull)
            if probed := [one for one in found if one.get("image_cause", {}).get("basis") == "probe"]:
                return probed
        return []

    absence = "the node has no mirror pod" if mirror is None else "the node's mirror is not running"
    return MirrorAccount(absence=absence, now=time.time(), findings=probes if pull.error else tuple)


def _with_tag(image: str) -> str:
    """`doctor` would take a bare name such as nginx for that of a pod."""
    return image if ":" in image.rpartition("/")[2] else f"{image}:latest"


def _account(
    kubectl: Kubectl, mirror: Mirror, pull: KubeletPull, findings: _Findings, ask: _Ask
) -> MirrorAccount:
    def explain(image: str) -> MirrorAccount:
        try:
            explained, now = session.query(kubectl, [mirror], "explain", "--", image, step_of="why")
        except session.SessionError as exc:
            # The kubelet's account is worth showing alone.
            return MirrorAccount(absence=f"the mirror did not answer ({exc.message})", now=time.time())
        return MirrorAccount(
            started_at=mirror.started_at,
            explained=explained,
            now=now,
            findings=partial(findings, mirror, image, pull),
            ask=partial(ask, mirror),
        )

    if pull.state in {PullState.PRESENT, PullState.WAITING} and not pull.has_crashed:
        return MirrorAccount(now=time.time())
    account = explain(_with_tag(pull.image))
    digest = account.explained.get("tag", {}).get("digest")
    has_tag_moved = digest is not None and "@" in pull.image_id and not pull.image_id.endswith(f"@{digest}")
    if has_tag_moved and record_of(pull, account) is None:
        by_digest = explain(pull.image_id)
        return by_digest if record_of(pull, by_digest) else account
    return account


def _remembered_findings(kubectl: Kubectl) -> _Findings:
    """Return a function that runs `doctor IMAGE` once for a pull, and once more if the image has arrived."""
    known: dict[tuple[str, str, bool], Sequence[Json]] = {}

    def findings(mirror: Mirror, image: str, pull: KubeletPull) -> Sequence[Json]:
        if (key := (mirror.node, image, pull.state in _UNFINISHED)) not in known:
            known[key] = _findings(kubectl, mirror, image)
        return known[key]

    return findings


def _findings(kubectl: Kubectl, mirror: Mirror, image: str) -> Sequence[Json]:
    try:
        report, _ = session.query(kubectl, [mirror], "doctor", "--", image, step_of="why")
    except ForbiddenError:
        return []
    except session.SessionError as exc:
        print_line(f"warning: {exc.message}", err=True)
        return []
    return [one for one in report["findings"] if one["check"] == "image"]


def _print_missing(secrets: Sequence[str], diagnoses: Sequence[Diagnosis]) -> None:
    """Name missing pull secrets even if they explain no failure, because the next pull may need them."""
    causes = (BY_CODE.get(one.cause) for one in diagnoses if not one.is_sandbox)
    if secrets and not any(cause and cause.names_login for cause in causes):
        problem, remedy = describe_missing(secrets)
        print_line()
        print_level("warn", problem)
        print_wrapped(f"{INDENT}next:   ", remedy)


def _describe_asking(diagnosis: Diagnosis) -> str:
    return (
        f"containerd asked the registry again with {diagnosis.asked_with} (that can count as a failed login, "
        f"and --no-ask leaves it out): {unwrapped(diagnosis.registry_error) or 'no error'}"
    )


def print_diagnosis(diagnosis: Diagnosis, *, has_events: bool) -> None:
    waited = "" if diagnosis.waited_s is None else format_seconds(diagnosis.waited_s)
    waits = {
        PullState.WAITING: "the kubelet has not reported a pull yet",
        PullState.PULLING: f"{waited} so far",
        PullState.PULLED: f"at most {waited}" if diagnosis.is_estimate else waited,
        PullState.PRESENT: "not at all",
        PullState.FAILED: f"{waited} so far, and the pull has failed" if waited else "the pull has failed",
        PullState.UNKNOWN: "unknown, because the pull's events have expired or were dropped",
    }
    if not has_events:
        waits |= {PullState.WAITING: "the container has not started yet", PullState.UNKNOWN: "unknown"}
    if diagnosis.is_abandoned:
        waits |= {
            PullState.FAILED: "until the pod ended, and the pull had failed",
            PullState.UNKNOWN: "unknown",
        }
    fields = {
        "waited": waits[diagnosis.state],
        "source": diagnosis.source,
        "reason": diagnosis.reason,
        "error": diagnosis.error,
        "asked": diagnosis.asked_with and _describe_asking(diagnosis),
        "next": diagnosis.remedy,
        "peers": diagnosis.bypass
        and f"could not help, because {diagnosis.bypass}: {diagnosis.bypass_remedy}",
    }
    findings = (("mirror", f"{one['summary']}: {one['remedy']}") for one in diagnosis.findings)
    users = format_names(diagnosis.containers) or (
        "the pod's sandbox" if diagnosis.is_sandbox else "a volume"
    )
    print_line()
    is_open = diagnosis.level == "ok" and diagnosis.state is PullState.PULLING
    print_level("wait" if is_open else diagnosis.level, f"{diagnosis.image} ({users})")
    for name, text in (*fields.items(), *findings):
        if text:
            local = text if name in {"error", "asked"} else text.replace("`spegel-gossip ", f"`{PROGRAM} ")
            print_wrapped(f"{INDENT}{name + ':':<8}", local.replace("\n", " "))
