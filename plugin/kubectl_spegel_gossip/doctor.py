"""`doctor`: the mirrors' own checks, and those that need the API server."""

import json
import re
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import asdict, dataclass
from typing import Final

import click

from kubectl_spegel_gossip import eviction, session
from kubectl_spegel_gossip.admission import admission_warnings
from kubectl_spegel_gossip.image_collection import collection_warnings
from kubectl_spegel_gossip.in_pod import STDERR, STDOUT
from kubectl_spegel_gossip.kubectl import ClusterError, ForbiddenError, Json, Kubectl, field_selector
from kubectl_spegel_gossip.output import (
    INDENT,
    check_new_file,
    format_count,
    format_names,
    print_json,
    print_level,
    print_line,
    print_wrapped,
    write_new_file,
)
from kubectl_spegel_gossip.pod_checks import PodProblem, check_nodes_without_pod, check_pod
from kubectl_spegel_gossip.pod_service import check_pod_service
from kubectl_spegel_gossip.releases import Mirror, NotInstalledError, Release, find_releases, is_ready
from kubectl_spegel_gossip.startup_taint import Policy, TaintProblem, check_taints, our_policies
from kubectl_spegel_gossip.target import Target

CHECK: Final = "pods"
TAINT_CHECK: Final = "startup-taint"
EVICTION_CHECK: Final = "eviction"
COLLECTION_CHECK: Final = "image-collection"
ADMISSION_CHECK: Final = "admission"
SERVICE_CHECK: Final = "pod-service"
_SUBJECTS: Final = {
    SERVICE_CHECK: "the Service for builds",
    ADMISSION_CHECK: "the spec of the mirror's pods",
    TAINT_CHECK: "the startup taint",
    EVICTION_CHECK: "minFreeSpace",
    COLLECTION_CHECK: "the kubelet's image collection",
}
# scripts/make release rewrites this address, so the line's format must not depend on its length.
# fmt: off
LINK: Final = "https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/reference/kubectl-plugin.md#doctor"
# fmt: on

MAX_LISTED: Final = 10
"""Maximum number of pod problems that are printed, so that the output fits on a screen."""

_LEVELS: Final = ("ok", "warn", "fail")
_GZIP_MAGIC: Final = b"\x1f\x8b"
_JSON_REPORT: Final = re.compile(rb"^\{\n.*?^\}\n", re.MULTILINE | re.DOTALL)

_VERDICT_MARK: Final = "\x1e"
"""The mirror prints this before its verdict. It escapes control characters in all other text."""


def doctor(
    target: Target, *, image: str | None, cluster: bool, pull: bool, as_json: bool, bundle: str | None
) -> int:
    """Return the exit code."""
    if cluster and (image is not None or bundle is not None):
        raise click.UsageError("--cluster cannot be combined with IMAGE or --bundle, which concern one node")
    flags = session.switches(pull=pull)
    arguments = flags if image is None else [*flags, "--", image]
    if bundle is not None:
        return _write_bundle(target, bundle, arguments, as_json=as_json)
    is_about_one_node = image is not None or (target.node is not None and not cluster)
    if not is_about_one_node:
        target = target.with_all_mirrors()
    _require_release(target, as_json=as_json)
    if is_about_one_node:
        return _check_node(target, arguments, as_json=as_json)
    return _check_cluster(target, flags, as_json=as_json)


@dataclass(frozen=True)
class _PodReport:
    problems: list[PodProblem]
    nodes: int
    """The number of nodes that have a pod, or lack one."""

    @property
    def level(self) -> str:
        return _worst(problem.level for problem in self.problems)


def _check_pods(target: Target, nodes: Sequence[Json] | None) -> _PodReport:
    kubectl, release = target.kubectl, target.release
    if nodes is None:
        print_line("note: you may not list nodes, so those without a mirror pod are not shown", err=True)
    served = {mirror.node for other in target.releases for mirror in other.mirrors}
    bare = [node for node in nodes or [] if node["metadata"]["name"] not in served]
    down = {node["metadata"]["name"] for node in nodes or [] if not is_ready(node)}
    warnings: list[Json] = []
    if bare or not all(mirror.is_ready for mirror in release.mirrors):
        only_warnings = "--field-selector=type=Warning"
        warnings = kubectl.items_if_allowed("events", only_warnings, namespace=release.namespace) or []
    # During a rollout a node can have two pods, and the better one counts.
    best = {mirror.node: mirror for mirror in reversed(release.mirrors)}
    found = (check_pod(one, warnings=warnings, down_nodes=down, now=time.time()) for one in best.values())
    problems = [problem for problem in found if problem]
    if bare:
        problems += check_nodes_without_pod(
            bare, pod_spec=release.pod_spec, daemonset=release.daemonset, warnings=warnings
        )
    return _PodReport(problems, len({*best, *(problem.node for problem in problems)}))


def _worst(levels: Iterable[str]) -> str:
    return max(levels, key=_LEVELS.index, default="ok")


def _findings(problems: Sequence[PodProblem]) -> list[Json]:
    """Group equal problems, in the format of the mirror's cluster-wide findings."""
    groups: defaultdict[tuple[str, str, str], list[PodProblem]] = defaultdict(list)
    for problem in sorted(problems, key=lambda problem: (-_LEVELS.index(problem.level), problem.node)):
        groups[problem.level, problem.state, problem.reason].append(problem)
    return [
        {
            "check": CHECK,
            "level": level,
            "title": f"the mirror's pod is {state} on {format_names([one.node for one in group])}",
            "nodes": [one.node for one in group],
            "about": [],
            "summary": reason,
            "remedy": group[0].remedy,
            "link": LINK,
        }
        for (level, state, reason), group in groups.items()
    ]


def _print_findings(findings: Sequence[Json]) -> None:
    for finding in findings:
        print_level(finding["level"], f"{finding['check']}: {finding['title']}")
        print_wrapped(INDENT, finding["summary"])
        print_wrapped(INDENT, finding["remedy"])


def _print_problems(problems: Sequence[PodProblem]) -> None:
    findings = _findings(problems)
    _print_findings(findings[:MAX_LISTED])
    if len(findings) > MAX_LISTED:
        print_line(f"{INDENT}use --json to see all {len(findings):,} problems with pods")


def _check_taints(kubectl: Kubectl, nodes: Sequence[Json], releases: Sequence[Release]) -> list[TaintProblem]:
    policies = {
        policy: kubectl.items_if_allowed(
            "clusterroles", field_selector("metadata.name", f"{policy.name}-lease")
        )
        for policy in _bound_policies(kubectl)
    }
    problems = check_taints(nodes, policies, releases, now=time.time())
    if problems and releases:
        # With -n, a release in another namespace may be the one that removes the taint.
        with suppress(ForbiddenError):
            return check_taints(nodes, policies, find_releases(kubectl, None), now=time.time())
    return problems


def _bound_policies(kubectl: Kubectl) -> list[Policy]:
    try:
        policies = list(our_policies(kubectl.items("mutatingadmissionpolicies")))
        bindings = kubectl.items("mutatingadmissionpolicybindings") if policies else []
    except ClusterError:
        raise
    except click.ClickException:
        return []  # The API server lacks the kind, or the user may not list it.
    return [one for one in policies if any(bound["spec"]["policyName"] == one.name for bound in bindings)]


def _taint_findings(problems: Sequence[TaintProblem]) -> list[Json]:
    return [{"check": TAINT_CHECK, **asdict(problem), "about": [], "link": LINK} for problem in problems]


def _check_admission(release: Release, only: str | None = None) -> list[Json]:
    """Check the node `only`, or all nodes."""
    mirrors = [one for one in release.mirrors if only in {None, one.node}]
    return [
        {"check": ADMISSION_CHECK, "level": "warn", **asdict(warning), "about": [], "link": LINK}
        for warning in admission_warnings(mirrors, release.daemonset)
    ]


def _check_service(target: Target) -> list[Json]:
    problems = check_pod_service(target.kubectl, target.release)
    return [{"check": SERVICE_CHECK, **asdict(problem), "about": [], "link": LINK} for problem in problems]


def _check_kubelets(target: Target, nodes: Sequence[Json], only: str | None = None) -> list[Json]:
    """Check the node `only`, or all nodes."""
    specs = {
        one.node: one.pod["spec"] for one in reversed(target.release.mirrors) if only in {None, one.node}
    }
    found = eviction.read_kubelets(target.kubectl, specs, {node["metadata"]["name"]: node for node in nodes})
    for assumption in found.assumptions():
        print_line(f"note: {assumption}", err=True)
    if only is None and all(eviction.floor_of(spec) == "" for spec in specs.values()):
        _suggest_lower_floor(found)
    health = Json()
    if found.endangered or any(one.endangers_imports for one in found.collectors):
        # Only the mirrors know what they store. One that does not say is taken to keep layers.
        with suppress(click.ClickException):
            health, _ = session.query(target.kubectl, _askable(target), "doctor", "--cluster")
    found = found.without_idle(set(health.get("without_kept_layers", [])))
    findings = [_eviction_finding(found)] if found.endangered else []
    return findings + [
        {"check": COLLECTION_CHECK, "level": "warn", **asdict(warning), "about": [], "link": LINK}
        for warning in collection_warnings(found, set(health.get("with_unpinned_imports", [])))
    ]


def _suggest_lower_floor(found: eviction.KubeletSettings) -> None:
    """Spares and warm images must stay clear of the image collection too."""
    floor = max([found.safe_floor, *(one.begins_at for one in found.collectors if one.has_copies)])
    if found.thresholds and floor < eviction.DEFAULT_FLOOR:
        advice = "if running images lose their layers, these kubelets let you lower the chart value"
        print_line(f"note: {advice} {eviction.VALUE} to {floor}%", err=True)


def _eviction_finding(found: eviction.KubeletSettings) -> Json:
    return {
        "check": EVICTION_CHECK,
        "level": "fail" if found.can_cause_evictions else "warn",
        "title": found.danger,
        "nodes": found.endangered,
        "about": [],
        "summary": found.cause,
        "remedy": f"set the chart value {eviction.VALUE} to {found.safe_floor}%",
        "link": LINK,
    }


def _has_failure(findings: Iterable[Json]) -> bool:
    return any(finding["level"] == "fail" for finding in findings)


def _require_release(target: Target, *, as_json: bool) -> None:
    """If nothing is installed, report what is left of the startup taint before the error."""
    try:
        _ = target.releases
    except NotInstalledError:
        nodes = target.kubectl.items_if_allowed("nodes")
        left_over = _taint_findings(_check_taints(target.kubectl, nodes or [], []))
        if left_over and as_json:
            print_json(_no_health() | {"findings": left_over})
        else:
            _print_findings(left_over)
        raise


def _check_cluster(target: Target, flags: Sequence[str], *, as_json: bool) -> int:
    nodes = target.kubectl.items_if_allowed("nodes")
    pods = _check_pods(target, nodes)
    added = _taint_findings(_check_taints(target.kubectl, nodes or [], target.releases))
    added += _check_kubelets(target, nodes or [])
    added += _check_admission(target.release)
    added += _check_service(target)
    if as_json:
        health = _cluster_json(target, flags, pods, added)
        print_json(health)
        return int(health["level"] == "fail")
    arguments = ["doctor", "--cluster", *flags]
    if not (pods.problems or added):
        return session.run(target.kubectl, target.mirrors, arguments).code
    has_failed = pods.level == "fail" or _has_failure(added)
    try:
        terminals = [STDOUT] if sys.stdout.isatty() else []
        outcome = session.run(
            target.kubectl,
            _askable(target),
            [*arguments, f"--verdict-mark={_VERDICT_MARK}"],
            capture=[STDOUT],
            terminals=terminals,
        )
    except session.SessionError as exc:
        print_level("fail", exc.message)
        has_failed = True
    else:
        if report := _without_verdict(outcome.stdout):
            session.write(sys.stdout.buffer, session.local_hints(report) + b"\n\n")
        has_failed |= outcome.code != 0
    _print_findings(added)
    _print_problems(pods.problems)
    print_line()
    count = f"{len(pods.problems):,} of {format_count(pods.nodes, 'node')}"
    verdict, colour = ("unhealthy", "red") if has_failed else ("working, with warnings", "yellow")
    subjects = [f"{name} needs attention" for name in dict.fromkeys(_SUBJECTS[one["check"]] for one in added)]
    if pods.problems:
        subjects.append(f"the mirror's pod needs attention on {count}")
    print_line(f"{verdict}: {', and '.join(subjects)}", colour=colour)
    return int(has_failed)


def _without_verdict(output: bytes) -> bytes:
    """The mirror's verdict knows nothing of the pods."""
    return output.partition(_VERDICT_MARK.encode())[0].rstrip()


def _askable(target: Target) -> list[Mirror]:
    if not target.release.running:
        raise session.SessionError(f"no mirror of release {target.release} is running")
    return target.mirrors


def _no_health() -> Json:
    return {"level": "fail", "nodes": 0, "failing": 0, "checks": [], "findings": []}


def _cluster_json(target: Target, flags: Sequence[str], pods: _PodReport, added: Sequence[Json]) -> Json:
    try:
        health, _ = session.query(target.kubectl, _askable(target), "doctor", "--cluster", *flags)
    except session.SessionError as exc:
        if not (pods.problems or added):
            raise
        print_line(f"warning: {exc.message}", err=True)
        health = _no_health()
    levels = Counter(problem.level for problem in pods.problems)
    passed = pods.nodes - levels.total()
    health["checks"].append({"check": CHECK, "ok": passed, "warn": levels["warn"], "fail": levels["fail"]})
    findings = [*added, *_findings(pods.problems), *health["findings"]]
    health["findings"] = sorted(findings, key=lambda finding: -_LEVELS.index(finding["level"]))
    health["level"] = _worst([health["level"], pods.level, *(one["level"] for one in added)])
    return health


def _is_stopped(target: Target) -> bool:
    return bool(target.node) and not any(mirror.node == target.node for mirror in target.release.running)


def _check_node(target: Target, arguments: Sequence[str], *, as_json: bool) -> int:
    if _is_stopped(target):
        return _check_stopped_node(target, as_json=as_json)
    kubectl, mirrors = target.kubectl, target.one_mirror()
    added = _added_findings(target, mirrors[0].node)
    if added and as_json:
        report, _ = session.query(kubectl, mirrors, "doctor", *arguments)
        _print_json_with(report, added)
        return 1 if _has_failure([*report["findings"], *added]) else 0
    code = session.run(kubectl, mirrors, ["doctor", *session.switches(json=as_json), *arguments]).code
    _print_findings(added)
    return 1 if _has_failure(added) else code


def _added_findings(target: Target, node: str) -> list[Json]:
    """Return the problems of one node that its mirror cannot see."""
    nodes = target.kubectl.items_if_allowed("nodes", field_selector("metadata.name", node)) or []
    taints = [problem for problem in _check_taints(target.kubectl, nodes, target.releases) if problem.nodes]
    return [
        *_taint_findings(taints),
        *_check_kubelets(target, nodes, node),
        *_check_admission(target.release, node),
    ]


def _print_json_with(report: Json, added: Sequence[Json]) -> None:
    more = (
        _node_finding(one["check"], one["level"], f"{one['title']}: {one['summary']}", one["remedy"])
        for one in added
    )
    print_json(report | {"findings": [*report["findings"], *more]})


def _node_finding(check: str, level: str, summary: str, remedy: str) -> Json:
    """Return a finding in the format of one mirror's `doctor`."""
    return {"check": check, "level": level, "summary": summary, "remedy": remedy, "age_s": None}


def _check_stopped_node(target: Target, *, as_json: bool) -> int:
    added = _added_findings(target, target.node or "")
    pods = _check_pods(target.with_all_mirrors(), target.kubectl.items_if_allowed("nodes"))
    problems = [problem for problem in pods.problems if problem.node == target.node]
    if not (problems or added):
        _ = target.mirrors  # raises the error for an unknown node
    if as_json:
        findings = [
            _node_finding(CHECK, one.level, f"the mirror's pod is {one.state}: {one.reason}", one.remedy)
            for one in problems
        ]
        _print_json_with({"node": target.node, "findings": findings}, added)
    else:
        _print_findings(added)
        _print_problems(problems)
    return 1


def _write_bundle(target: Target, name: str, arguments: Sequence[str], *, as_json: bool) -> int:
    is_piped = name == "-"
    if is_piped and sys.stdout.isatty():
        raise click.UsageError("--bundle - writes an archive: redirect it to a file")
    if not is_piped:
        check_new_file(name)
    report_stream = sys.stderr if is_piped else sys.stdout
    with redirect_stdout(report_stream):
        _require_release(target, as_json=as_json)
        if _is_stopped(target):
            _check_stopped_node(target, as_json=as_json)
            raise click.ClickException(f"wrote no bundle, because no mirror is running on node {target.node}")
    outcome = session.run(
        target.kubectl,
        target.mirrors,
        ["doctor", "--bundle=-", *session.switches(json=as_json), *arguments],
        capture=[STDOUT, STDERR],
        terminals=[STDERR] if report_stream.isatty() and not as_json else [],
    )
    if not outcome.stdout.startswith(_GZIP_MAGIC):
        session.write(sys.stderr.buffer, outcome.stderr)
        return outcome.code or 1
    if is_piped:
        session.write(sys.stdout.buffer, outcome.stdout)
    else:
        write_new_file(name, outcome.stdout)
    added = _added_findings(target, outcome.node)
    with redirect_stdout(report_stream):
        _print_bundle_report(outcome.stderr, added, as_json=as_json)
    print_line(f"wrote {'the bundle' if is_piped else name} for node {outcome.node}", err=True)
    return 1 if _has_failure(added) else outcome.code


def _print_bundle_report(report: bytes, added: Sequence[Json], *, as_json: bool) -> None:
    """Print the report from the pod's standard error, which may have warnings too."""
    if not as_json:
        session.write(sys.stdout.buffer, session.local_hints(report))
        _print_findings(added)
        return
    session.write(sys.stderr.buffer, _JSON_REPORT.sub(b"", report))
    try:
        (document,) = map(json.loads, _JSON_REPORT.findall(report))
    except ValueError as exc:
        raise click.ClickException("the mirror printed no report: see findings.json in the bundle") from exc
    _print_json_with(document, added)
