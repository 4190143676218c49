"""Merges the health check results of all members, and adds the cluster-wide checks."""

import re
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from spegel_gossip.diagnostics.cluster.collector import MissingReports
from spegel_gossip.diagnostics.cluster.reports import ReportedFinding, StatusReport, reported_finding
from spegel_gossip.diagnostics.cluster.shapes import (
    CatalogShape,
    CheckShape,
    HealthShape,
    ProblemShape,
    SpeedShape,
)
from spegel_gossip.diagnostics.cover import CoverGap, outage_findings
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.chart_values import with_chart_values
from spegel_gossip.util.findings import DOCS, Check, format_count, format_names

MANY_EARLY_BYTES: Final = 100_000_000
"""Early bytes per new node that are worth a warning. The mirror's own image is always early."""

_SEVERITY: Final = {"ok": 0, "warn": 1, "fail": 2}


@dataclass(frozen=True, slots=True)
class SeedCheck:
    """The result of checking that each seed is a live member."""

    absent: Mapping[str, str] = field(default_factory=dict)
    """Why a seed is not a live member, by its node name if known, else by its address."""

    lists_all_nodes: bool = False
    """Whether the seed addresses are an up-to-date list of all nodes.

    This is true for DNS and Kubernetes discovery, and false for a static list, which may be outdated.
    """

    is_complete: bool = True

    removed: frozenset[str] = frozenset()
    """The former members that discovery no longer lists. Other members may not know that yet."""


class HealthSummary:
    """Collects health check results from each node, and groups identical problems."""

    def __init__(self) -> None:
        self._levels: defaultdict[str, dict[str, str]] = defaultdict(dict)
        self._groups: defaultdict[tuple[str, ...], dict[str, ReportedFinding]] = defaultdict(dict)
        self._deaths: dict[str, ReportedFinding] = {}
        """The finding about dead members of each node that sees some."""

        self._without_kept_layers: list[str] = []
        self._with_unpinned_imports: list[str] = []
        self._registries_down: set[str] = set()
        self._catalog: CatalogShape | None = None

    def add_report(self, node: str, report: StatusReport) -> None:
        self.add(node, report.findings)
        self._registries_down.update(report.registries_down)
        if not report.may_keep_layers:
            self._without_kept_layers.append(node)
        if report.has_unpinned_import:
            self._with_unpinned_imports.append(node)

    def add(self, node: str, findings: Iterable[ReportedFinding]) -> None:
        for finding in findings:
            self._levels[finding.check].setdefault(node, "ok")
            if finding.check == Check.MEMBERS and finding.about:
                self._deaths[node] = finding
            else:
                self._record(node, finding)

    def add_images(self, catalog: CatalogShape) -> None:
        self._catalog = catalog

    def add_new_nodes(self, reports: Mapping[str, StatusReport]) -> None:
        """Warn if new nodes pulled much before their mirrors ran, and more than peers sent them since."""
        new = {name: report for name, report in reports.items() if report.early_bytes}
        early = sum(report.early_bytes for report in new.values())
        from_peers = sum(report.peer_bytes for report in new.values())
        level = "warn" if early > max(from_peers, MANY_EARLY_BYTES * len(new)) else "ok"
        summary = f"new nodes pulled {early / 1e6:,.0f} MB from registries before their mirrors ran"
        remedy = (
            "hold workloads back with the chart value startupTaint.addToNewNodes=true, or see the other "
            f"ways: {DOCS}/tasks/new-nodes.md"
        )
        for name in new:
            self.add(name, [ReportedFinding(Check.NEW_NODES, level, "", summary, remedy)])

    def finish(
        self,
        *,
        cluster: str,
        node: str,
        versions: Mapping[str, str],
        gaps: MissingReports,
        seed_check: SeedCheck,
        departing: Container[str],
        speed: SpeedShape,
    ) -> HealthShape:
        """Add the cluster-wide checks and return the merged report. `node` is the node that collected it.

        `versions` maps each live member to its release. The `departing` members have only just gone, and may
        have been scaled down, so their absence is a warning.
        """
        newest = max(versions.values(), key=natural_order, default="")
        unchecked = set(gaps.unchecked)
        unreachable = [
            (name, _responding(gaps.failed.get(name), node)) for name in versions if name not in unchecked
        ]
        absences = [
            (name, replace(one, level="warn") if one.level == "fail" and name in departing else one)
            for name, one in (*unreachable, *_not_joined(seed_check, node))
        ]
        self._add_absences(absences, seed_check.removed)
        if self._catalog is not None:
            self._add_cover(node, self._catalog)
        if unchecked:
            self.add(node, [_out_of_time(len(unchecked), len(versions))])
        for name, version in versions.items():
            self.add(name, [_version(version, newest)])
            self.add(name, [ReportedFinding(Check.JOINED, "ok")])
        dead = {name for group in self._groups.values() for one in group.values() for name in one.about}
        failed = {name for levels in self._levels.values() for name in levels if levels[name] == "fail"}
        total = len({*versions, *seed_check.absent, *dead})
        problems = [_problem(group, total) for group in self._groups.values()]
        problems.sort(
            key=lambda problem: (-_SEVERITY[problem["level"]], -len(problem["nodes"]), problem["title"])
        )
        health: HealthShape = {
            "cluster": cluster,
            "node": node,
            "level": _worst(problem["level"] for problem in problems),
            "members": len(versions),
            "nodes": total,
            "failing": len({*failed, *seed_check.absent, *dead}),
            "responded": len(versions) - gaps.count,
            "unchecked": len(unchecked),
            "partial": gaps.count > 0,
            "versions": dict(Counter(versions.values()).most_common()),
            "checks": [_count(check, levels.values()) for check, levels in sorted(self._levels.items())],
            "findings": problems,
            "speed": speed,
            "without_kept_layers": sorted(self._without_kept_layers),
            "with_unpinned_imports": sorted(self._with_unpinned_imports),
        }
        if self._catalog is not None:
            health["images"] = self._catalog["overall"]
        return health

    def _add_cover(self, node: str, catalog: CatalogShape) -> None:
        """Replace the members' warnings about an outage, each of which knows only that member's images."""
        rows = {
            Reference.parse(row["name"]): row for row in catalog["images"] if row["in_use"] and row["cause"]
        }
        used = {name: CoverGap.of_code(row["cause"]) for name, row in rows.items()}
        found = outage_findings(used, self._registries_down, lambda name: rows[name]["remedy"])
        for finding in map(reported_finding, found):
            members = self._groups.pop((finding.check, finding.level, finding.cause), None)
            for member in members or [node]:
                self._record(member, finding)

    def _add_absences(self, findings: Iterable[tuple[str, ReportedFinding]], removed: frozenset[str]) -> None:
        """Add findings about whether nodes respond. Dead members are one problem, at its worst level."""
        dead = {name for finding in self._deaths.values() for name in finding.about} - removed
        level = "warn"
        for name, finding in findings:
            if name in dead:
                self._levels[finding.check][name] = finding.level
                level = _worst([level, finding.level])
            else:
                self.add(name, [finding])
        names = tuple(sorted(dead, key=natural_order))
        summary = f"{format_names(names)} stopped responding"
        for observer, finding in self._deaths.items():
            if about := tuple(name for name in finding.about if name in dead):
                self._record(observer, replace(finding, level=level, summary=summary, about=about))

    def _record(self, node: str, finding: ReportedFinding) -> None:
        levels = self._levels[finding.check]
        for affected in finding.about or [node]:
            levels[affected] = _worst([levels.get(affected, "ok"), finding.level])
        if finding.level != "ok":
            cause = finding.cause or finding.summary
            self._groups[finding.check, finding.level, cause].setdefault(node, finding)


def natural_order(text: str) -> str:
    """Return a sort key that puts node-2 before node-10, and 0.9 before 0.10."""
    return re.sub(r"\d+", lambda number: number[0].zfill(12), text)


def _worst(levels: Iterable[str]) -> str:
    return max(levels, key=_SEVERITY.__getitem__, default="ok")


def _count(check: str, levels: Iterable[str]) -> CheckShape:
    counts = Counter(levels)
    return {"check": check, "ok": counts["ok"], "warn": counts["warn"], "fail": counts["fail"]}


def _problem(group: Mapping[str, ReportedFinding], total: int) -> ProblemShape:
    nodes = sorted(group, key=natural_order)
    first = group[nodes[0]]
    where = f"{len(nodes):,} of {format_count(total, 'node')}: {format_names(nodes)}"
    if first.about:
        title = f"{first.summary} (seen by {format_count(len(nodes), 'node')})"
    else:
        title = f"{first.cause} on {where}" if first.cause else f"{first.summary} (on {where})"
    return {
        "check": first.check,
        "level": first.level,
        "title": title,
        "nodes": nodes,
        "about": sorted({name for finding in group.values() for name in finding.about}, key=natural_order),
        "summary": first.summary,
        "remedy": first.remedy,
        "link": f"{DOCS}/operations.md#{first.check}",
    }


def _responding(failure: str | None, own_name: str) -> ReportedFinding:
    if failure is None:
        return ReportedFinding(Check.RESPONDING, "ok")
    remedy = (
        f"run `spegel-gossip doctor` on the affected node, and check that {own_name} can reach its peer "
        "port over TCP"
    )
    return ReportedFinding(Check.RESPONDING, "fail", "the mirror did not respond", failure, remedy)


def _out_of_time(unchecked: int, members: int) -> ReportedFinding:
    summary = f"this report is partial: there was no time to check {unchecked:,} of {members:,} members"
    remedy = "try again on a node with more idle CPU, or fix the members that do not respond"
    return ReportedFinding(Check.RESPONDING, "warn", "", summary, remedy)


def _version(version: str, newest: str) -> ReportedFinding:
    if version == newest:
        return ReportedFinding(Check.VERSIONS, "ok")
    cause, remedy = "an older release of the mirror is running", f"upgrade the mirror to {newest}"
    return ReportedFinding(Check.VERSIONS, "warn", cause, f"runs {version or 'an unknown release'}", remedy)


def _not_joined(seed_check: SeedCheck, own_name: str) -> Iterator[tuple[str, ReportedFinding]]:
    level, remedy = "fail", "check that the mirror runs on that node, then run `spegel-gossip doctor` there"
    if not seed_check.lists_all_nodes:
        level, remedy = "warn", with_chart_values(f"{remedy}; if the node is gone, remove it from --seed")
    for name, reason in seed_check.absent.items():
        yield name, ReportedFinding(Check.JOINED, level, "the mirror is not in the cluster", reason, remedy)
    if not seed_check.is_complete:
        summary = "this report may omit nodes that never joined the cluster"
        remedy = "check that the node can reach DNS or the Kubernetes API"
        yield own_name, ReportedFinding(Check.JOINED, "warn", "seed discovery has failed", summary, remedy)
